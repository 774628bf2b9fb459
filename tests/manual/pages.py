"""Translates the code blocks of a Markdown page into a Bash script. README.md describes the rules."""

import re
import shlex
from dataclasses import dataclass
from pathlib import Path

from markdown_it import MarkdownIt

NO_DEFAULT_NODE = "<!-- no default node -->"


@dataclass(frozen=True)
class Block:
    line: int
    info: list[str]
    text: str


def blocks(markdown: str) -> list[Block]:
    found = []
    for token in MarkdownIt().parse(markdown):
        line = token.map[0] + 1 if token.map else 0
        if token.type == "fence":
            found.append(Block(line, token.info.split(), token.content))
        elif token.type == "html_block" and (hidden := re.match(r"\s*<!-- test:(.*)-->", token.content, re.DOTALL)):
            found.append(Block(line, ["sh"], hidden[1] + "\n"))
    return found


def usage_checks(shell: str) -> str:
    """Appends --help to each `warren` command, which then fails only if its usage is wrong."""
    lines = re.findall(r"^warren [^|&<>#\n]*", shell.replace("\\\n", " "), re.MULTILINE)
    return "\n".join(f"{shlex.join(shlex.split(line))} --help >/dev/null" for line in lines)


def commands(block: Block) -> str:
    text = shlex.quote(block.text)
    match block.info:
        case [_, title] if title.startswith("title="):
            return f"printf %s {text} >{shlex.quote(title.removeprefix('title='))}"
        case ["sh"]:
            return f"{{\n{block.text}}} >.output; cat .output"
        case ["sh", "server"]:
            return f"{{\n{block.text}}} >.server-{block.line} &\nawait_server $! .server-{block.line}"
        case ["sh", "no-run"]:
            return usage_checks(block.text)
        case ["python"]:
            return f"without_warnings python3 -c {text} >.output"
        case ["toml"]:
            return f"printf %s {text} >.check.toml; warren start --check --config .check.toml"
        case ["text", "output"]:
            return f"printf %s {text} | diff -u - .output"
        case [] | ["text" | "json" | "yaml" | "ini" | "promql" | "erlang"]:
            return ""
    raise ValueError(f"line {block.line}: unknown kind of code block `{' '.join(block.info)}`")


def script(name: str, markdown: str) -> str | None:
    """Returns None if the page has nothing to test."""
    steps = [block for block in blocks(markdown) if commands(block)]
    if not steps:
        return None
    if NO_DEFAULT_NODE not in markdown and any(step.info in (["sh"], ["python"]) for step in steps):
        steps.insert(0, Block(0, ["sh", "server"], "warren start --log-level warn\n"))
    prelude = Path(__file__).with_name("prelude.sh").read_text()
    return prelude + "".join(f'PLACE={name}:{step.line}; echo "--- $PLACE"\n{commands(step)}\n' for step in steps)
