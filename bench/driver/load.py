"""The load programs, and the jobs that they run."""

import json
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from .process import BenchError, Child, output_of, spawn

# Rust is first, because the other clients are compared with it.
LANGUAGES = ("rust", "go", "java", "typescript", "python")
OPERATIONS = ("get", "put_seen", "put", "session", "touch", "cas", "atomic")
# A JIT compiler needs load for a while. On two busy cores, the Java client keeps getting faster for about a minute.
WARM_UP_S = {"java": 60.0, "typescript": 4.0}
DEFAULT_WARM_UP_S = 1.0
# The time that a job may take beyond its schedule. It only detects a program that hangs.
JOB_TIMEOUT_S = 300
PREPARATION_ATTEMPTS = 3
# The caller's values of these variables would point the clients at another cluster, or change the comparison.
IGNORED_VARIABLES = ("DYNAMO_ENDPOINT", "DYNAMO_CREDENTIALS", "DYNAMO_ZONE", "PEER_ENDPOINTS")


@dataclass(frozen=True)
class Job:
    """One line of a load program's input."""

    bucket: str
    operations: Sequence[str]
    keys: int
    value_bytes: int
    concurrency: int
    rate: int = 0
    count: int = 0


@dataclass(frozen=True)
class Result:
    """One line of a load program's output."""

    seconds: float
    failed: int
    first_error: str
    latencies_us: Mapping[str, Sequence[float]]

    @property
    def succeeded(self) -> int:
        """The number of successful operations."""
        return sum(map(len, self.latencies_us.values()))


def parse_result(line: str, job: Job) -> Result:
    """Parses a result. Raises ValueError unless the result accounts for every operation of the job."""
    try:
        fields = json.loads(line)
        result = Result(fields["seconds"], fields["failed"], fields["first_error"], fields["latencies_us"])
        reported = result.succeeded + result.failed
    except ValueError, KeyError, TypeError, AttributeError:
        raise ValueError(f"not a result: {line[:200]!r}") from None
    if job.count and reported != job.count:
        raise ValueError(f"the result has {reported} operations, but the job had {job.count}")
    return result


class LoadProgram:
    """A running load program. It runs one job at a time."""

    def __init__(self, language: str, child: Child) -> None:
        self.language, self.pid, self._child = language, child.pid, child

    def start(self, job: Job) -> None:
        """Starts a job, whose result `finish` returns."""
        self._child.write_line(json.dumps(asdict(job)))

    def finish(self, job: Job, seconds: float = 0) -> Result:
        """Waits for the result of the job that was started. `seconds` is the duration of a job without a count."""
        line = self._child.read_line(JOB_TIMEOUT_S + (job.count / job.rate if job.rate else seconds))
        try:
            return parse_result(line, job)
        except ValueError as error:
            raise BenchError(f"invalid output of {self._child.name}: {error}") from None

    def run(self, job: Job) -> Result:
        """Runs a job to completion."""
        self.start(job)
        return self.finish(job)

    def create_keys(self, job: Job) -> None:
        """Writes every key that the job uses."""
        for operation in dict.fromkeys("put" if operation == "get" else operation for operation in job.operations):
            self._run_unmeasured(replace(job, operations=[operation], rate=0, count=job.keys))

    def saturate(self, job: Job, seconds: float) -> float:
        """Runs the job's operations in a closed loop, for `seconds` and on every key. Returns the final rate."""
        count, elapsed = job.keys, 0.0
        while True:
            duration = self._run_unmeasured(replace(job, rate=0, count=count)).seconds
            elapsed += duration
            if elapsed >= seconds:
                return count / duration
            count = max(job.keys, round(count / duration * min(1.0, 1.2 * (seconds - elapsed))))

    def warm_up(self, job: Job, seconds: float | None) -> None:
        """Warms up the runtime with the job's operations. `None` selects the language's default duration."""
        if seconds is None:
            seconds = WARM_UP_S.get(self.language, DEFAULT_WARM_UP_S)
        if seconds > 0:
            job = replace(job, bucket=f"{self.language}-warm-up")
            self.create_keys(job)
            self.saturate(job, seconds)

    def _run_unmeasured(self, job: Job) -> Result:
        """Repeats the job until no operation fails. The first calls of a cold JVM can time out."""
        for _ in range(PREPARATION_ATTEMPTS):
            result = self.run(job)
            if not result.failed:
                return result
            print(f"{result.failed} unmeasured calls of {self.language} failed: {result.first_error}", file=sys.stderr)
        raise BenchError(f"cannot prepare the bucket {job.bucket} in {PREPARATION_ATTEMPTS} attempts")


def script_of(language: str) -> str:
    """Returns the path of the script that builds and runs a load program."""
    return str(Path(__file__).resolve().parents[1] / language / "run")


def build(language: str) -> None:
    """Builds a load program."""
    print(output_of(script_of(language), "build"), end="")


@contextmanager
def start_program(language: str, env: Mapping[str, str]) -> Iterator[LoadProgram]:
    """Starts a load program with additional environment variables."""
    inherited = {name: value for name, value in os.environ.items() if name not in IGNORED_VARIABLES}
    with spawn(f"the {language} load program", [script_of(language)], {**inherited, **env}) as child:
        yield LoadProgram(language, child)
