"""Checks every file of the project with the linters of its language: `bash tests/run lint`.

It starts from the list of all files, so nobody has to register a new one, and a file of an unknown
kind fails. `exempt.txt` lists the files that a check skips. Arguments select the checks with these
texts in their names. `tests/run` installs the linters, except Checkstyle.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable
from itertools import groupby
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TOOLS = ROOT / "target/tools"
WORK = TOOLS / "lint"
NODE_MODULES = TOOLS / "node/node_modules"
TSC = NODE_MODULES / "@typescript/native/bin/tsc"
CONFIGS = Path("tests/lint")
PYTHON_LIBRARY = Path("src/sdk/python")
TYPESCRIPT_LIBRARY = Path("src/sdk/typescript")

# The endings of file names for each kind. Scripts without an ending are known by their first line.
ENDINGS = {
    "go": ".go",
    "java": ".java",
    "javascript": ".cjs .cts .js .mjs .mts .ts",
    "proto": ".proto",
    "python": ".py .pyi",
    "rust": ".rs",
    "shell": ".bash .sh",
    # Documents, settings and data.
    "no code": """
        .bin .cfg .css .gz .html .json .lock .log .md .patch .png .properties .service .svg
        .sysusers .toml .tpl .txt .xml .yaml .yml .dockerignore .editorconfig .gitattributes
        .gitignore .python-version /Dockerfile /LICENSE /go.mod /go.sum /py.typed
    """,
}
INTERPRETERS = {"bash": "shell", "node": "javascript", "python3": "python", "sh": "shell"}
# The inputs of the fuzzers, and code that `src/sdk/generate --check` compares with its own output.
GENERATED = ("tests/fuzz/corpus/", "src/sdk/python/quipu/v1/", "src/sdk/typescript/v1/")

type Files = list[Path]


def kind_of(file: Path) -> str | None:
    if str(file).startswith(GENERATED):
        return "no code"
    for kind, endings in ENDINGS.items():
        if f"/{file}".endswith(tuple(endings.split())):
            return kind
    return INTERPRETERS.get(interpreter_of(file))


def interpreter_of(file: Path) -> str:
    """Returns the program in the shebang line, or an empty string."""
    with file.open(errors="replace") as text:
        shebang = re.match(r"#! ?\S*/(?:env +(?:-S +)?)?(\S+)", text.readline())
    return shebang[1] if shebang else ""


def is_test(file: Path) -> bool:
    return "tests" in file.parts


def nearest(name: str, file: Path) -> Path | None:
    """Returns the innermost directory around `file` that contains the file `name`."""
    return next((parent for parent in file.parents if (parent / name).exists()), None)


def grouped[Key](files: Files, key: Callable[[Path], Key]) -> list[tuple[Key, Files]]:
    ordered = sorted(files, key=lambda file: str(key(file)))
    return [(value, list(group)) for value, group in groupby(ordered, key)]


def run(*command: str | Path) -> bool:
    return subprocess.run(command).returncode == 0


def report(files: Files, problem: str) -> bool:
    for file in files:
        print(f"{file}: {problem}")
    return not files


def ruff(files: Files, *command: str) -> bool:
    passed = True
    for is_library, group in grouped(files, lambda file: file.is_relative_to(PYTHON_LIBRARY)):
        config = [] if is_library else ["--config", CONFIGS / "ruff.toml"]
        passed &= run("ruff", *command, "--quiet", "--no-cache", *config, *group)
    return passed


def mypy(files: Files) -> bool:
    # Scripts in different directories may have the same name, which one run would refuse.
    passed = True
    for _, group in grouped(files, lambda file: file.parent):
        passed &= run("mypy", "--config-file", CONFIGS / "mypy.toml", *group)
    return passed


def eslint(files: Files) -> bool:
    return run("eslint", "--config", CONFIGS / "eslint.config.cjs", "--max-warnings=0", *files)


def tsc(files: Files) -> bool:
    exempt = {str(file) for file in read_exemptions().get("tsc", [])}
    # The library has stricter options of its own.
    passed = run(TSC, "--project", TYPESCRIPT_LIBRARY, "--noEmit")
    files = [file for file in files if not file.is_relative_to(TYPESCRIPT_LIBRARY)]
    for is_browser, group in grouped(files, lambda file: file.is_relative_to("src")):
        runtime = {"lib": ["esnext", "dom"], "types": []} if is_browser else {}
        project = {
            "extends": str(ROOT / CONFIGS / "tsconfig.json"),
            "compilerOptions": runtime,
            "files": [str(ROOT / file) for file in group],
        }
        (WORK / "tsconfig.json").write_text(json.dumps(project))
        command: list[str | Path] = [TSC, "--project", WORK, "--pretty", "false"]
        result = subprocess.run(command, stdout=subprocess.PIPE, text=True)
        # tsc also checks the exempt files that the others import.
        errors = re.findall(r"^\S.*(?:\n .*)*", result.stdout, re.MULTILINE)
        relevant = [error for error in errors if error.partition("(")[0] not in exempt]
        for error in relevant:
            print(error)
        has_crashed = result.returncode != 0 and not errors
        passed &= not relevant and not has_crashed
    return passed


def shellcheck(files: Files) -> bool:
    passed = True
    for interpreter, group in grouped(files, interpreter_of):
        sources = ["--external-sources", "--source-path=SCRIPTDIR"]
        passed &= run("shellcheck", f"--shell={interpreter or 'bash'}", *sources, *group)
    return passed


def buf(files: Files) -> bool:
    outside = [file for file in files if not file.is_relative_to("proto")]
    paths = [f"--path={file}" for file in files if file not in outside]
    return report(outside, "move it into proto") and run("buf", "lint", "proto", *paths)


def gofmt(files: Files) -> bool:
    return run("gofmt", "-d", *files)


def go_vet(files: Files) -> bool:
    passed = True
    for module, group in grouped(files, lambda file: nearest("go.mod", file)):
        if module is None:
            # Each of these files is a whole program. tests/tools/go.mod has their dependencies.
            for file in group:
                passed &= run("go", "vet", "-C", "tests/tools", ROOT / file)
        else:
            passed &= run("go", "vet", "-C", module, "./...")
    return passed


def checkstyle(files: Files) -> bool:
    if not shutil.which("mvn"):
        return report(files, "install Java 25 and Maven 3.10, which Checkstyle needs")
    pom = Path("tests/tools/pom.xml")
    libraries = TOOLS / "checkstyle"
    installed = libraries / "installed"
    if not installed.exists() or installed.read_text() != pom.read_text():
        if libraries.exists():
            shutil.rmtree(libraries)
        goal = ["dependency:copy-dependencies", f"-DoutputDirectory={libraries}"]
        if not run("mvn", "--quiet", "--batch-mode", "--file", pom, *goal):
            return False
        pom.copy(installed)
    main = "com.puppycrawl.tools.checkstyle.Main"
    return run("java", "-cp", libraries / "*", main, "-c", CONFIGS / "checkstyle.xml", *files)


def clippy_coverage(files: Files) -> bool:
    """Fails for Rust files outside the packages on which `.ci/run` runs clippy."""
    manifest = tomllib.loads(Path("Cargo.toml").read_text())
    packages = {Path(member) for member in manifest["workspace"]["members"]}
    # The root package surrounds all files, but compiles only the directories of its targets.
    # build.rs belongs to the crate `quipu-protocol`.
    tests = [test.get("path", f"tests/{test['name']}/main.rs") for test in manifest["test"]]
    compiled = {Path("src"), *(Path(main).parent for main in tests)}

    def is_covered(file: Path) -> bool:
        package = nearest("Cargo.toml", file)
        if package == Path():
            return file == Path("build.rs") or not compiled.isdisjoint(file.parents)
        return package in packages

    uncovered = [file for file in files if not is_covered(file)]
    return report(uncovered, "clippy does not check it: move it into a package of the workspace")


# The kind of files that each check takes, and its function.
CHECKS: dict[str, tuple[str | None, Callable[[Files], bool]]] = {
    "kinds": (None, lambda files: report(files, f"unknown kind: add it to {CONFIGS}/run.py")),
    "clippy-coverage": ("rust", clippy_coverage),
    "ruff-format": ("python", lambda files: ruff(files, "format", "--diff")),
    "ruff-check": ("python", lambda files: ruff(files, "check")),
    "mypy": ("python", mypy),
    "eslint": ("javascript", eslint),
    "tsc": ("javascript", tsc),
    "shellcheck": ("shell", shellcheck),
    "buf": ("proto", buf),
    "gofmt": ("go", gofmt),
    "go-vet": ("go", go_vet),
    "checkstyle": ("java", checkstyle),
}
# These checks skip tests.
TYPE_CHECKERS = ("mypy", "tsc")


def read_exemptions() -> dict[str, Files]:
    """Returns the exempt files of each check."""
    exemptions: dict[str, Files] = {}
    for line in (CONFIGS / "exempt.txt").read_text().splitlines():
        if line and not line.startswith("#"):
            file, *checks = line.split()
            for check in checks:
                exemptions.setdefault(check, []).append(Path(file))
    return exemptions


def list_files() -> Files:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, text=True).split("\0")
    # The index still lists a file whose deletion is not staged.
    return sorted({Path(name) for name in names if Path(name).is_file()})


def main(filters: list[str]) -> int:
    kinds = {file: kind_of(file) for file in list_files()}
    exemptions = read_exemptions()
    failed = []
    for name, exempt in exemptions.items():
        stale = [file for file in exempt if file not in kinds or name not in CHECKS]
        if not report(stale, f"this file or the check {name} does not exist: update exempt.txt"):
            failed.append("exempt.txt")

    selected = [name for name in CHECKS if any(text in name for text in filters or [""])]
    if not selected:
        sys.exit(f"no check is selected: use one of {' '.join(CHECKS)}")
    for name in selected:
        kind, check = CHECKS[name]
        files = [file for file in kinds if kinds[file] == kind]
        files = [file for file in files if file not in exemptions.get(name, [])]
        if name in TYPE_CHECKERS:
            files = [file for file in files if not is_test(file)]
        print(f"{name}: {len(files)} files")
        if files and not check(files):
            failed.append(name)
    if failed:
        print("failed:", *dict.fromkeys(failed))
    return 1 if failed else 0


if __name__ == "__main__":
    os.chdir(ROOT)
    WORK.mkdir(parents=True, exist_ok=True)
    programs = [TOOLS / "python/bin", NODE_MODULES / ".bin", TOOLS / "bin", os.environ["PATH"]]
    os.environ["PATH"] = os.pathsep.join(map(str, programs))
    os.environ["NODE_PATH"] = str(NODE_MODULES)
    # Our lines must stay in order with those of the linters.
    sys.stdout.reconfigure(line_buffering=True)
    sys.exit(main(sys.argv[1:]))
