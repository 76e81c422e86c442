"""``kubernetes``: what the pods of the Helm chart run. Each action imports its own libraries."""

from __future__ import annotations

import argparse
import asyncio
import logging
import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path

from eagle_node.cli.output import Exit, report
from eagle_node.common.check_image import PLACEHOLDER_REGISTRY
from eagle_node.common.errors import EagleError

_FIRST_PAUSE_S = 2.0
"""Between two reports of the agent. The pause doubles each time, up to one of the limits below."""
_MAX_PAUSE_S = 300.0
_MAX_FAILING_PAUSE_S = 30.0
_REPORT_TIMEOUT_S = 600.0


def kubernetes(arguments: argparse.Namespace) -> Exit:
    """Run an action. Raises `UsageError` outside of a pod, and `Unavailable` without the API."""
    # The first process of a container has no default action for SIGTERM (pid_namespaces(7)).
    is_service = arguments.action in ("agent", "untaint", "idle")
    signal.signal(signal.SIGTERM, lambda *_: os._exit(Exit.OK if is_service else Exit.FAILURE))
    if arguments.action == "agent":
        _run_agent(arguments)
    while arguments.action == "idle":
        signal.pause()
    if arguments.action == "prepare":
        return asyncio.run(_prepare(arguments))
    return asyncio.run(_use_api(arguments))


def _run_agent(arguments: argparse.Namespace) -> None:
    """Report for ever, each time in a child: the libraries then take no memory in the pauses."""
    pause_s = _FIRST_PAUSE_S
    while True:
        child = multiprocessing.get_context("fork").Process(target=_report, args=(arguments,))
        child.start()
        child.join(_REPORT_TIMEOUT_S)
        child.kill()
        child.join()
        pause_s = min(pause_s, _MAX_FAILING_PAUSE_S if child.exitcode else _MAX_PAUSE_S)
        time.sleep(pause_s)
        pause_s *= 2


def _report(arguments: argparse.Namespace) -> None:
    """End the process with FAILURE unless all conditions are true."""
    from eagle_node.cli.node_api import own_client, proxy_addresses
    from eagle_node.config.load import load
    from eagle_node.kubernetes import host
    from eagle_node.runtimes.system_files import Runtime

    async def once() -> bool:
        directory = Path(arguments.state_dir)
        config = load({}, file=str(directory / host.CONFIG_FILE), environment=os.environ)
        agent = host.Agent(
            directory=directory,
            host=arguments.host or "",
            pod=arguments.pod or "",
            socket=arguments.socket or "",
            runtime=Runtime(arguments.runtime),
            registries=arguments.registry or [PLACEHOLDER_REGISTRY],
            proxy_url=f"http://{proxy_addresses(config)[0]}",
        )
        async with own_client(config) as node:
            return await host.report(agent, node)

    try:
        sys.exit(Exit.OK if asyncio.run(once()) else Exit.FAILURE)
    except EagleError as error:
        sys.exit(f"eagle-node: {error}; trying again")


async def _prepare(arguments: argparse.Namespace) -> Exit:
    from eagle_node.kubernetes.host import prepare

    await prepare(
        Path(arguments.config),
        Path(arguments.state_dir),
        host=arguments.host or "",
        root=Path(arguments.root) if arguments.root else None,
        uses_cluster_dns=arguments.cluster_dns,
    )
    return Exit.OK


async def _use_api(arguments: argparse.Namespace) -> Exit:
    from eagle_node.cli.run import TextLines
    from eagle_node.kubernetes import hooks
    from eagle_node.kubernetes.client import connect
    from eagle_node.kubernetes.taint import TaintRemover

    name = arguments.daemon_set
    timeout_s = arguments.timeout
    async with connect() as client:
        match arguments.action:
            case "untaint":
                handler = logging.StreamHandler()
                handler.setFormatter(TextLines())
                logging.basicConfig(handlers=[handler])
                logging.getLogger("eagle_node").setLevel(logging.INFO)
                await TaintRemover(
                    client=client, key=arguments.taint, daemon_set=name, timeout_s=timeout_s
                ).run()
            case "test":
                registries = arguments.registry or [PLACEHOLDER_REGISTRY]
                findings = await hooks.check_hosts(
                    client, name, owner=arguments.pod, registries=registries, timeout_s=timeout_s
                )
                return report(findings, as_json=False)
            case "wait":
                missing = await hooks.wait_for_rollout(client, name, timeout_s)
                print(f"{missing}; continuing" if missing else "all hosts have the image")
            case "uninstall":
                await hooks.uninstall(client, name, timeout_s)
    return Exit.OK
