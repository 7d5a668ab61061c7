# shellcheck shell=bash
# Runs the commands that a guide prints, and compares their output with the guide.
#
# In a `console` block, a line that starts with "# " is a command, and the lines below it are its output. The real
# output must contain these lines, and may contain others. "…" matches any text, and the number of spaces does not
# matter. Indented lines are not compared, because they are details that a busy node may leave out.
#
# Needs $work, a directory for temporary files.

# Splits the guide $1 into one file for each block. The first line of each file is the heading of its section.
read_guide() {
    blocks=${work:?}/blocks
    blocks_run=0
    mkdir "$blocks"

    awk -v directory="$blocks" '
        /^```/ { file = "" }
        file { print > file }
        /^## / { heading = $0; sub(/^## ([0-9]+\. )?/, "", heading) }
        /^```console$/ { file = directory "/" ++count; print heading > file }' "$1"
}

# Runs the next block, which must be in the section with the heading $1.
run_block() {
    local block=$blocks/$((++blocks_run)) lines line
    mapfile -t lines < "$block"
    if [ "${lines[0]}" != "$1" ]; then
        echo "The next block of the guide is in the section \"${lines[0]}\", not in \"$1\"." >&2
        exit 1
    fi

    for line in "${lines[@]:1}"; do
        case $line in
            '# '*) run_command "${line#'# '}" ;;
            '…' | '' | ' '*) ;;
            *) expect_line "$line" ;;
        esac
    done
}

# Runs a command in this shell, so that `cd` has an effect. It is never repeated, because a reader does not repeat it.
run_command() {
    local status=0
    echo "# $1"
    eval "$1" > "$work/output" 2>&1 < /dev/null || status=$?
    cat "$work/output"

    if [ "$status" != 0 ]; then
        echo "The command has failed with status $status." >&2
        exit 1
    fi
}

# Exits unless the output of the last command has the line $1.
expect_line() {
    local pattern
    pattern=$(squeeze_spaces <<< "$1" | sed 's/[[\\.*^$]/\\&/g; s/…/.*/g')

    if ! grep --quiet --line-regexp --regexp "$pattern" <(squeeze_spaces < "$work/output"); then
        echo "The guide shows a line that is missing from the output: $1" >&2
        exit 1
    fi
}

squeeze_spaces() { sed --regexp-extended 's/ +/ /g; s/^ //; s/ $//'; }

check_all_blocks_ran() {
    if [ -e "$blocks/$((blocks_run + 1))" ]; then
        echo "The test has not run the block in the section \"$(head -n 1 "$blocks/$((blocks_run + 1))")\"." >&2
        exit 1
    fi
}
