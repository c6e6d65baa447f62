"""`keepalive-ctl completion`: complete command lines in bash and zsh.

The script has a word list for each command, taken from the parsers. An argument that has no list is a file.
The lists are the branches of one `case`. Its key is the command so far, and after a `|` the option that
awaits a value:

    " config") echo "--help check diff ..." ;;
    " config check|--format") echo "text json sarif github checkstyle" ;;
    " config check|--template") echo "<files>" ;;
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli.commands import Command
from keepalive_py.cli.help import SUMMARIES
from keepalive_py.cli.options import FLAGS, OWN_FLAGS
from keepalive_py.config.build import language

# The candidates for the next word. The key is a command, such as ("config", "check"), or a command and an
# option, such as ("config", "check", "--format").
Candidates = Mapping[tuple[str, ...], list[str]]

# Stands in a list of candidates for an option whose value is a path. The shell then completes file names.
FILES = "<files>"
# The part of the script that both shells share. It is a template for `str.format`, hence the double braces.
# For `keepalive-ctl config check --format j<Tab>`, `_keepalive_py_choices` takes these steps:
# 1. The first loop collects the words that name a command, " config check". It leaves "--format" in $word.
# 2. It looks up the values of that option. If $word awaits no value, it looks up the command's own list.
# 3. The last loop prints the candidates that begin with "j". It omits options while that beginning is empty.
SHARED_SCRIPT = """\
# Completion of keepalive-ctl and keepalive-py; made by `keepalive-ctl completion`.
_keepalive_py_words() {{
    case "$1" in
{cases}
        daemon) echo "{options}" ;;
    esac
}}

# Prints what may follow the program $1 and the words from $3 on. $2 is the beginning of the next word.
_keepalive_py_choices() {{
    local program="${{1##*/}}" current="$2" command="" word="" values
    shift 2
    for word in "$@"; do
        [[ -n "$(_keepalive_py_words "$command $word")" ]] && command="$command $word"
    done
    [[ "$program" == keepalive-py ]] && command=daemon
    values="$(_keepalive_py_words "$command|$word")"
    [[ "$values" == "{files}" ]] && return
    [[ -n "$values" ]] || values="$(_keepalive_py_words "$command")"
    for word in $(printf %s "$values"); do
        [[ "$word" == "$current"* && ("$word" != -* || -n "$current") ]] && printf '%s\\n' "$word"
    done
}}

"""
# Both shells offer files if there is no candidate, and put no blank after a candidate that ends in `=`.
# bash makes the `=` of `--option=` a word of its own, which `#=` strips.
BASH = """\
_keepalive_ctl() {
    local current="${COMP_WORDS[COMP_CWORD]#=}" before=("${COMP_WORDS[@]:1:COMP_CWORD-1}")
    mapfile -t COMPREPLY < <(_keepalive_py_choices "${COMP_WORDS[0]}" "$current" "${before[@]}")
    [[ "$current" == -* || ${#COMPREPLY[@]} -gt 0 ]] || mapfile -t COMPREPLY < <(compgen -f -- "$current")
    [[ "${COMPREPLY[0]-}" != --*= ]] || compopt -o nospace +o filenames 2>/dev/null
}

_keepalive_py() { _keepalive_ctl; }

complete -o filenames -F _keepalive_ctl keepalive-ctl
complete -o filenames -F _keepalive_py keepalive-py
"""
ZSH_HEAD = "#compdef keepalive-ctl keepalive-py\n"
# `compset` moves a leading `--option=` from the current word to $IPREFIX, and the option then counts as the
# previous word. The first `compadd` adds the candidates that end in `=`, and the second adds the others.
ZSH = """\
_keepalive_ctl() {
    local -a before=("${(@)words[2,CURRENT-1]}") choices
    compset -P 1 '--*=' && before+=("${IPREFIX%=}")
    choices=($(_keepalive_py_choices "$words[1]" "$PREFIX" "$before[@]"))
    (($#choices)) || { _files; return }
    compadd -S '' -- ${(M)choices:#*=}
    compadd -- ${choices:#*=}
    return 0
}

compdef _keepalive_ctl keepalive-ctl keepalive-py
# As a file of $fpath this text runs at the first Tab, and has to answer it.
[[ -z "${compstate[context]-}" ]] || _keepalive_ctl
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "shell", choices=("bash", "zsh"), help='for bash: eval "$(keepalive-ctl completion bash)"'
    )


def run(args: argparse.Namespace) -> int:
    from keepalive_py.cli.ctl import argument_parser  # ctl imports this module

    parser = argument_parser()
    config_keywords = sorted(language(REGISTRY).owners)  # `owners` maps each keyword to its blocks
    candidates = dict(_candidates_of(parser, (), config_keywords))
    cases = "\n".join(_cases(candidates))
    text = SHARED_SCRIPT.format(files=FILES, cases=cases, options=" ".join(daemon_options()))
    print(text + BASH if args.shell == "bash" else ZSH_HEAD + text + ZSH, end="")
    return 0


def _candidates_of(
    parser: argparse.ArgumentParser, path: tuple[str, ...], keywords: list[str]
) -> Iterator[tuple[tuple[str, ...], list[str]]]:
    """Yield (path, words) for a parser, its options and its subcommands.

    `path` is the command so far, perhaps with an option at its end. `words` are what may follow it.
    `keywords` complete the arguments that are called KEYWORD.
    """
    words: list[str] = []
    for action in parser._actions:
        words += [option for option in action.option_strings if option.startswith("--")]
        is_option = bool(action.option_strings)
        takes_value = action.nargs != 0
        if is_option and takes_value:
            for option in action.option_strings:
                yield (*path, option), [str(choice) for choice in action.choices or (FILES,)]
        if isinstance(action, argparse._SubParsersAction):
            words += action.choices
            for name, subparser in action.choices.items():
                yield from _candidates_of(subparser, (*path, name), keywords)
        elif not is_option:
            words += map(str, action.choices or ())
            if action.metavar == "KEYWORD":
                words += keywords
    # Subcommands that argparse does not know, such as `checks run` (see `ctl.Parser`).
    for name, subparser in getattr(parser, "below", {}).items():
        words.append(name)
        yield from _candidates_of(subparser, (*path, name), keywords)
    yield path, words


def _cases(candidates: Candidates) -> Iterator[str]:
    """Yield a branch of the shell's `case` for each path: " config check", or " config check|--format"."""
    for path, values in candidates.items():
        if path and path[-1].startswith("-"):
            command = "".join(f" {word}" for word in path[:-1]) + f"|{path[-1]}"
        else:
            command = "".join(f" {word}" for word in path)
        yield f"""        "{command}") echo "{" ".join(values)}" ;;"""


def daemon_options() -> list[str]:
    return [f"--{flag.long}{'=' if flag.argument else ''}" for flag in FLAGS + OWN_FLAGS if not flag.hidden]


COMMAND = Command("completion", SUMMARIES["completion"], arguments, run)
