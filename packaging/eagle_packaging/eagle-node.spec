# PyInstaller's specification: one analysis, packed as one file (eagle-node) and as a directory.
# Run by eagle_packaging.executable, with the unpacked wheels as the only search path.
import os
import subprocess
import sys
import zipfile

from PyInstaller.utils.hooks import collect_data_files, collect_submodules, copy_metadata

here = SPECPATH
site = os.environ["EAGLE_PACKAGING_SITE"]

# Modules imported by name at run time: storage drivers, lazily loaded widgets and link kinds.
hidden = [
    name
    for package in ("eagle_node", "eagle_tui", "textual", "pyroute2", "zeroconf", "textual_serve")
    if os.path.isdir(os.path.join(site, package))
    for name in collect_submodules(package)
]
data = [
    entry
    for package in ("eagle_node", "eagle_tui", "textual", "textual_serve")
    if os.path.isdir(os.path.join(site, package))
    for entry in collect_data_files(package)
]

analysis = Analysis(
    [os.path.join(here, "start.py")],
    pathex=[site],
    hiddenimports=hidden,
    datas=data + copy_metadata("eagle-node", recursive=True),
    runtime_hooks=[os.path.join(here, "frozen_start.py")],
    excludes=["tkinter", "pydoc_data", "lib2to3", "setuptools", "pip", "IPython", "readline"],
)


def without_debug_information(name, source, kind):
    """Two thirds of conda-forge's libraries are debug information. The wheels stay as they are."""
    if kind == "SYMLINK" or not source.startswith(os.path.join(sys.base_prefix, "lib", "")):
        return name, source, kind
    stripped = os.path.join(workpath, "stripped", name)
    os.makedirs(os.path.dirname(stripped), exist_ok=True)
    subprocess.run(["strip", "--strip-debug", "-o", stripped, source], check=True)
    return name, stripped, kind


def without_docstrings(name, source, kind):
    """Those of the standard library take 1 MiB in each node. Its modules support ``python -OO``."""
    is_standard = name.partition(".")[0] in sys.stdlib_module_names
    return name, source, "PYMODULE-2" if is_standard else kind


def sort_members(path):
    """Sort a zip file by name. PyInstaller's order changes once its own bytecode is cached."""
    with zipfile.ZipFile(path) as archive:
        members = {name: archive.read(name) for name in sorted(archive.namelist())}
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in members.items():
            archive.writestr(zipfile.ZipInfo(name), content)


sort_members(os.path.join(workpath, "base_library.zip"))
binaries = [without_debug_information(*each) for each in analysis.binaries]
# That hook imports multiprocessing into every process, for start methods other than fork.
scripts = [each for each in analysis.scripts if each[0] != "pyi_rth_multiprocessing"]
code = PYZ([without_docstrings(*each) for each in analysis.pure])
common = dict(name="eagle-node", console=True, strip=False, upx=False)
EXE(code, scripts, binaries, analysis.datas, **common)
starter = EXE(code, scripts, exclude_binaries=True, contents_directory="lib", **common)
COLLECT(starter, binaries, analysis.datas, name="tree", strip=False, upx=False)
