"""Released versions of the package, read from the git history."""

import io
import subprocess
import zipfile

from tests.support.repository.documents import ROOT

# One release for each format of the tables. The last is the latest release.
RELEASES = {
    "0.1.0": "00da703",
    "0.2.0": "3e62394",
    "0.3.0": "5e7c227",
    "0.4.0": "7ce1d45",
    "0.5.0": "eadd0715",
    "0.7.0": "21eef06b",
    "0.9.0": "14cd6e4e",
    "0.10.0": "986bcfaf",
    "0.11.0": "73e57f6f",
    "0.16.0": "e8676969",
    "0.18.0": "1604f0f4",
    "0.19.0": "ccd74924",
    "0.20.0": "ec9aa27a",
    "0.21.0": "eaa705f7",
    "0.22.0": "baf03d4b",
    "0.23.0": "dc805160",
}
LAST_RELEASE = [*RELEASES][-1]


def manual_of(revision):
    """Return the text of the README and the users' manual at a git *revision*."""
    command = ["git", "-C", ROOT, "grep", "-hI", "", revision, "--"]
    pages = ["README.md", "docs/*.md", ":!docs/internals"], ["docs/*/task-sources.md"]  # Its names are public.
    return "".join(subprocess.check_output([*command, *each], encoding="utf-8") for each in pages)


def extract_package(revision, folder):
    """Write the package ``django_pgqueue`` of a git *revision* into *folder*."""
    command = ["git", "-C", ROOT, "archive", "--format=zip", revision, "django_pgqueue"]
    archive = subprocess.run(command, capture_output=True)
    if archive.returncode:
        raise RuntimeError(f"Cannot read {revision} from the git history: {archive.stderr.decode().strip()}")
    zipfile.ZipFile(io.BytesIO(archive.stdout)).extractall(folder)
