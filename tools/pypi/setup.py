"""Adds the server's bundle to the wheel. The build needs the whole repository, so there is no source distribution."""
import importlib.metadata
import os
import shutil
import subprocess
from pathlib import Path

from setuptools import setup  # type: ignore
from setuptools.command.build_py import build_py  # type: ignore


def find_deno() -> str:
    """`deno.find_deno_bin` does not look in pip's isolated build environment."""
    files = importlib.metadata.files("deno") or []
    return next(str(file.locate()) for file in files if file.name in ("deno", "deno.exe"))


class BuildWithBundle(build_py):  # type: ignore
    def run(self) -> None:
        package = Path(self.build_lib, "distrilock_server").resolve()
        if package.exists():
            shutil.rmtree(package)  # The files of an earlier bundle have other names.
        super().run()
        # Deno downloads the bundled libraries, possibly through a proxy whose CA only the system knows.
        environment = {"DENO_TLS_CA_STORE": "mozilla,system", "DENO_NO_UPDATE_CHECK": "1", **os.environ}
        command = [find_deno(), "run", "-qA", "tools/pack_pypi.ts", str(package)]
        subprocess.run(command, cwd=Path(__file__).resolve().parents[2], env=environment, check=True)


setup(cmdclass={"build_py": BuildWithBundle})
