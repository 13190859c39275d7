"""The optional build hook that compiles modules with mypyc. pyproject.toml lists them, and `make wheel` enables it.

hatch-mypyc cannot be used, because it takes the wheel's ``sources`` entry for the root of the package.

`make test-compiled` runs the tests marked ``compiled`` on the wheel, and ``COMPILED_TESTS=tests`` all fast and thorough
ones. Give every new branch such a test. In a compiled module:

- Annotations are checked at run time. Declare a value from a user as ``Any`` or ``object`` until it is validated, and
  a callback's result as ``object``.
- Define nothing public, no ``msgspec.Struct``, and no subclass of an abstract or built-in class.
- Do not recurse over a user's value. There is no recursion limit, so the process would crash.
- Set ``__cause__`` instead of writing ``raise ... from``, which mypyc ignores.
- Write no ``lazy import``, which mypyc makes eager. If only annotations use a slow module, import it under
  ``TYPE_CHECKING``.
- Do not call ``vars()`` on a class, assign ``A | B`` of classes to a variable, or index ``bytes`` with a ``slice``
  object. All three compile, and then fail.
- After ``if x.field is None``, mypyc assumes that no call changes the field, and raises ``TypeError`` if one has. Read
  it again through a method.
- Give a class ``@mypyc_attr(allow_interpreted_subclasses=True)`` if a module that is not compiled derives from it.
- An instance takes no weak reference, so it cannot be the key of a ``WeakKeyDictionary``.
- Patches have no effect. Mark a test that needs one ``@pytest.mark.pure``.
"""

import os
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from mypyc.build import mypycify
from setuptools import Distribution

_MYPY_OPTIONS = "--config-file=", f"--cache-dir={os.devnull}", "--ignore-missing-imports", "--follow-imports=silent"


class CompileHook(BuildHookInterface):
    """Builds the extensions outside the source tree, where they would hide later edits of their modules."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            raise ValueError("An editable installation cannot be compiled. Unset HATCH_BUILD_HOOK_ENABLE_CUSTOM.")
        self._scratch = TemporaryDirectory()
        scratch = Path(self._scratch.name)
        extensions = mypycify(
            [*_MYPY_OPTIONS, *self.config["modules"]],
            opt_level="2",
            debug_level="0",
            group_name="_actorkit",  # Inside the package, the shared library would give the modules a wrong __file__.
            target_dir=str(scratch / "c"),
        )
        for extension in extensions:
            # Otherwise each call within the library is indirect, and none can be inlined.
            extension.extra_compile_args = [*extension.extra_compile_args, "-fvisibility=hidden", "-fno-plt"]
        build = Distribution({"ext_modules": extensions, "packages": []}).get_command_obj("build_ext")
        build.build_lib, build.build_temp = str(scratch / "lib"), str(scratch / "objects")
        build.ensure_finalized()
        build.run()
        build_data["force_include"] |= {path: os.path.relpath(path, build.build_lib) for path in build.get_outputs()}
        build_data |= {"infer_tag": True, "pure_python": False}

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._scratch.cleanup()
