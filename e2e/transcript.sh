# shellcheck shell=bash
# Sourced by e2e/quickstart: runs the examples of a Markdown page, and checks the output that they show.
# The caller sets WORK to a temporary directory.

# code_blocks FILE HEADING LANGUAGE: prints the code blocks of a language between a heading and the next, which may
# be indented. The heading `*` selects the whole page.
code_blocks() {
    awk -v heading="$2" -v fence="\`\`\`$3" '
        /^ *```/ { indent = index($0, "`"); in_block = !in_block; is_selected = in_block && in_section && substr($0, indent) == fence; next }
        is_selected { print substr($0, indent); found = 1 }
        !in_block && /^#+ / { in_section = heading == "*" || substr($0, index($0, " ") + 1) == heading }
        END { exit !found }
    ' "$1" || die "$1 has no $3 block below '$2'"
}

# manifests FILE...: prints the Kubernetes objects in the pages' `yaml` blocks, which may be indented. A block
# that starts with `spec:` is part of a DynamoCluster.
manifests() {
    awk '
        /^ *```/ { indent = index($0, "`"); is_first = /```yaml$/; is_selected = 0; next }
        { $0 = substr($0, indent) }
        is_first && /^(apiVersion|spec):/ { is_selected = 1; print "---" }
        is_first && /^spec:/ { print "apiVersion: dynamo.rs/v1alpha1\nkind: DynamoCluster\nmetadata: {name: demo}" }
        { is_first = 0 }
        is_selected
    ' "$@"
}

# Removes the differences between two runs of a command: column widths, timestamps and digests.
normalize() { sed -E 's/ +/ /g; s/[0-9-]{10}T[0-9:.]+Z/TIME/g; s/\b[0-9a-f]{16}\b/DIGEST/g'; }

# has_lines LINES: succeeds if each of the lines is in $WORK/output. A final `...` matches the rest of a line.
has_lines() {
    local expected output
    output=$'\n'$(normalize <"$WORK/output")$'\n'
    while IFS= read -r expected; do
        [[ $expected == *... ]] && expected=${expected%...} || expected+=$'\n'
        [[ $expected == $'\n' || $output == *$'\n'"$expected"* ]] || return 1
    done < <(normalize <<<"$1")
}

# run_step LINE EXPECTED_OUTPUT: runs one line of a transcript.
#   $ COMMAND                  runs in this shell, and must succeed
#   $ COMMAND # repeat until   polls a state that changes in the background, for up to two minutes
#   $ COMMAND # exits with N   must exit with that code instead; this can end a `repeat until` comment
#   $ COMMAND &                runs in the background until the transcript ends
#   $ export NAME=...          runs the line that `make run` or `make kube-up` has printed to $WORK/started
#   ring> COMMAND              is sent to the prompt of `make run`, which reads $WORK/input
run_step() {
    local command=${1#* } deadline=$((SECONDS + 120)) status offset expected_status=0
    echo "$1"
    [[ ! $1 =~ \#.*exits\ with\ ([0-9]+)$ ]] || expected_status=${BASH_REMATCH[1]}
    if [[ $1 == 'ring> '* ]]; then
        offset=$(wc -c <"$WORK/started")
        echo "$command" >"$WORK/input"
        command="tail -c +$((offset + 1)) $WORK/started # repeat until the prompt responds"
    elif [[ $command == *' &' ]]; then
        # With `exec`, the job's ID is that of the command.
        eval "exec $command" </dev/null
        return
    elif [[ $command == export\ *=...* ]]; then
        command=$(grep -m 1 "^ *${command%%...*}" "$WORK/started") || die "no such line was printed"
    fi
    while true; do
        status=0
        eval "$command" </dev/null >"$WORK/output" 2>&1 || status=$?
        ((status == expected_status)) && has_lines "$2" && break
        [[ $command == *'# repeat until'* && $SECONDS -lt $deadline ]] ||
            die "'$1' exited with $status and printed:"$'\n'"$(<"$WORK/output")"$'\n'"but the page shows:"$'\n'"$2"
        sleep 0.5
    done
    awk 1 "$WORK/output"
}

# replay FILE HEADING...: runs the `console` blocks below the headings in one subshell.
replay() (
    transcript=$(for heading in "${@:2}"; do code_blocks "$1" "$heading" console; done) || exit
    trap 'jobs -pr | xargs -r kill; wait' EXIT
    step='' shown=''
    while IFS= read -r line; do
        if [[ $line == @(\$|ring\>)\ * ]]; then
            [[ -z $step ]] || run_step "$step" "$shown"
            step=$line shown=''
        else
            shown+=$line$'\n'
        fi
    done <<<"$transcript"
    run_step "$step" "$shown"
)
