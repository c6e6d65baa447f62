# shellcheck shell=bash
# The record of the suites that have passed, for tests/system and tests/release. They source this file in the checkout.
#
# A suite has passed for one content of the checkout, one set of libraries, and one choice of the tests' variables. The
# record lies outside the checkout, so it serves every clone. KEEPALIVE_AFRESH=1 neither reads nor writes it.

passed=${XDG_CACHE_HOME:-$HOME/.cache}/keepalive_py/passed

# Prints all that the result of a suite depends on. The manual counts, because the tests run its examples.
inputs_of() {
    echo "$1"
    # These install packages that are built from the last commit, and not from the files.
    case $1 in *tests/image* | *packages* | *readme*) git rev-parse 'HEAD^{tree}' ;; esac
    git ls-files -z --cached --others --exclude-standard | LC_ALL=C sort -zu |
        xargs -0 sh -c 'sha256sum -- "$@"; stat --format="%N %A" -- "$@"' - 2>/dev/null
    env | grep -E '^(KEEPALIVE|CLOCK=)' | grep -vE '^KEEPALIVE_(LEAVE_OUT|WITHOUT_KERNEL)=' | sort
    "$PYTHON" -S -V
    find "$(dirname "$PYTHON")"/../lib/*/site-packages -maxdepth 1 -name '*.dist-info' ! -name 'keepalive*' -printf '%f\n' \
        2>/dev/null | sort
}

# mark_of SUITE: prints the file that says that it has passed. It prints nothing if no record is kept, as without git.
mark_of() {
    if [ -z "${KEEPALIVE_AFRESH:-}" ] && [ -e .git ] && git ls-files --error-unmatch setup.cfg >/dev/null 2>&1; then
        echo "$passed/$(inputs_of "$1" | sha256sum | cut -c1-32)"
    fi
}

# note_passed SUITE MARK: MARK is from before the suite ran, so a suite during which a file changed is not recorded.
note_passed() {
    if [ -n "$2" ] && [ "$(mark_of "$1")" = "$2" ]; then
        mkdir -p "$passed" && echo "$1" >"$2"
    fi
}
