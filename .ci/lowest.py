"""Print the lowest version that pyproject.toml allows of each package that users install, as pip constraints."""

import re
import tomllib
from pathlib import Path

project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
extras = ("django52", "prometheus", "opentelemetry", "messages", "celery")
requirements = [*project["dependencies"], *(each for name in extras for each in project["optional-dependencies"][name])]
print(*sorted({"==".join(re.match(r"([\w-]+)>=([\d.]+)", each).groups()) for each in requirements}), sep="\n")
