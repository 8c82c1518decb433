"""Tests of the loads and the summary of the case `load`."""

import io
import json
import tempfile
import unittest
from contextlib import redirect_stdout
from pathlib import Path

from driver.cases.load_curve import METRICS, Load, Sample, report_summary
from driver.flags import parse_flags
from driver.report import Report


def sample(server_us: float, per_second: float) -> Sample:
    return dict.fromkeys(METRICS, 1.0) | {"server_us": server_us, "per_second": per_second}


class LoadCurveTest(unittest.TestCase):
    def test_a_load_is_a_concurrency_or_a_rate(self) -> None:
        loads = parse_flags(["load", "--loads", "64,64/s"]).loads
        self.assertEqual(loads, [Load(64, is_rate=False), Load(64, is_rate=True)])
        self.assertEqual([load.is_sustained([10]) for load in loads], [True, False])

    def test_the_summary_pairs_rounds_and_marks_unsustained_rates(self) -> None:
        systems = {
            "dynamo": [sample(100, 500), sample(200, 470), sample(900, 400)],
            "floor": [sample(25, 500), sample(100, 480), sample(300, 400)],
        }
        with tempfile.TemporaryDirectory() as directory, redirect_stdout(io.StringIO()) as output:
            report_summary({("get", Load(500, is_rate=True)): systems}, Report(Path(directory), "load", {}))
            dynamo, floor = json.loads(Path(directory, "load.json").read_text())["summary"]
        self.assertEqual(dynamo["multiple_of_floor"], {"median": 3, "min": 2, "max": 4})
        self.assertEqual((dynamo["is_sustained"], floor["is_sustained"]), (False, True))
        self.assertIn("| get | 500/s, not sustained | dynamo | 200 (100 to 900) |", output.getvalue())
