"""Fuzzes parsers with atheris: ``python -m tests.fuzz [NAME...]`` (`make fuzz`).

Each parser runs in a process of its own. Its corpus, its log and the inputs that fail are kept in
``build/fuzz/NAME``, so a run continues the previous one.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

_LIMITS = ("-timeout=20", "-rss_limit_mb=1024", "-max_len=16384")
"""Seconds and memory that one input may cost; bytes that it may have."""
_RESULTS = Path("build/fuzz")


def main() -> int:
    """The exit status: 1 if a parser has failed."""
    parser = argparse.ArgumentParser(
        description="Fuzz parsers of network input. Other flags go to libFuzzer."
    )
    parser.add_argument("names", nargs="*", help="parsers or groups of them (default: all)")
    parser.add_argument("--seconds", type=int, default=10, help="for each parser")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="parsers at a time")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options, flags = parser.parse_known_args()
    if options.worker:
        _fuzz(options.worker, flags)
    from tests.fuzz.parsers import GROUPS, PARSERS

    names = [name for each in options.names or GROUPS for name in GROUPS.get(each, [each])]
    if unknown := sorted(set(names) - PARSERS.keys()):
        parser.error(f"no parser is named {unknown[0]}; choose from {', '.join(PARSERS)}")
    run = partial(_run_worker, flags=[f"-max_total_time={options.seconds}", *flags])
    with ThreadPoolExecutor(options.jobs) as pool:
        passed = sum(pool.map(run, names))
    print(f"{passed} passed, {len(names) - passed} failed")
    return passed < len(names)


def _run_worker(name: str, flags: list[str]) -> bool:
    """Fuzz one parser and print a line about it; whether it has passed."""
    log = _RESULTS / name / "log"
    log.parent.mkdir(parents=True, exist_ok=True)
    command = [sys.executable, "-m", "tests.fuzz", "--worker", name, *flags]
    with log.open("wb") as file, subprocess.Popen(command, stdout=file, stderr=file) as worker:
        _, status, usage = os.wait4(worker.pid, 0)
    done = None if status else re.search(rb"Done (\d+) runs", log.read_bytes())
    outcome = f"{int(done[1]):>12,} inputs" if done else f"FAILED, see {log}"
    print(f"{name:<24}{usage.ru_utime + usage.ru_stime:6.0f} CPU s  {outcome}", flush=True)
    return done is not None


def _fuzz(name: str, flags: list[str]) -> None:
    """Run libFuzzer, which ends the process."""
    import atheris  # type: ignore[import-not-found,import-untyped,unused-ignore]

    fuzzer: Any = atheris
    # It takes minutes to instrument the standard library as well.
    with fuzzer.instrument_imports(include=["eagle_node"]):
        from tests.fuzz.parsers import PARSERS
    corpus = _RESULTS / name / "corpus"
    corpus.mkdir(exist_ok=True)
    for number, seed in enumerate(PARSERS[name].seeds):
        (corpus / f"seed-{number}").write_bytes(seed)
    arguments = [sys.argv[0], *_LIMITS, f"-artifact_prefix={corpus.parent}/", *flags, str(corpus)]
    fuzzer.Setup(arguments, PARSERS[name].try_input)
    fuzzer.Fuzz()


if __name__ == "__main__":
    sys.exit(main())
