"""An unprivileged user can run the project's code, wherever the checkout is."""

from __future__ import annotations

import shutil
import sys

from tests.support import ROOT, write
from tests.support.process import run
from tests.support.users import NOBODY, public_directory


async def test_a_user_imports_from_a_checkout_that_only_its_owner_may_enter() -> None:
    with public_directory() as public:
        checkout = public / "checkout"
        shutil.copytree(ROOT / "tests" / "support", checkout / "tests" / "support")
        write(checkout / "tests" / "__init__.py", "")
        write(checkout / "example" / "__main__.py", "import os; print(os.getuid())")
        checkout.chmod(0o700)
        as_nobody = (sys.executable, "-m", "tests.support.users", str(NOBODY))
        in_checkout = ("env", f"--chdir={checkout}", f"PYTHONPATH={checkout}")
        result = await run([*in_checkout, *as_nobody, sys.executable, "-m", "example"])
    assert int(result.stdout) == NOBODY
