"""The snippets of the README, the tutorial, the guides and the pages on operations can be pasted."""

import ast
import builtins
import re
import symtable

import pytest

from tests.support.repository.documents import DOCS, DOCUMENTS, ROOT, blocks

GUIDES = [ROOT / "README.md", DOCS / "tutorial.md", *sorted([*DOCS.glob("howto/*.md"), *DOCS.glob("operations/*.md")])]
# Python defines the former, and the settings module of a project with this app the latter.
PREDEFINED = {*dir(builtins), "DATABASES", "INSTALLED_APPS", "TASKS"}
PLACEHOLDER = re.compile(r"…|path/to|<[a-z][a-z_ -]*>|\b(?i:your)[-_]\w+|git\+\w+://")


def undefined_names(path):
    """
    Return the names that a page uses without defining them.

    A block that names its file can use the names of that file. Any other can use those of the blocks up to itself.
    """
    page = blocks(path, "python")
    found = set()
    for index, block in enumerate(page):
        same_file = [each for each in page if each.file_name == block.file_name]
        visible = same_file if block.file_name else page[: index + 1]
        defined = {name for each in visible for name in names_defined_by(scope_of(each))}
        found |= set(globals_used_by(scope_of(block))) - defined - PREDEFINED
    return found


def scope_of(block):
    return symtable.symtable(block.text, block.place, "exec")


def names_defined_by(scope):
    return {each.get_name() for each in scope.get_symbols() if each.is_assigned() or each.is_imported()}


def globals_used_by(scope):
    yield from (each.get_name() for each in scope.get_symbols() if each.is_global() and each.is_referenced())
    for child in scope.get_children():
        yield from globals_used_by(child)


def placeholders(path):
    """Yield the text that a reader would have to replace. ``...`` may stand for a function's body, but not a value."""
    for block in blocks(path, "python", "sh", "powershell", "sql", "ini", "yaml"):
        yield from PLACEHOLDER.findall(block.text)
    for block in blocks(path, "python"):
        for node in ast.walk(ast.parse(block.text)):
            constants = [child.value for child in ast.iter_child_nodes(node) if isinstance(child, ast.Constant)]
            if ... in constants and not isinstance(node, ast.Expr):
                yield ast.unparse(node)


def test_snippets_use_only_names_that_their_page_defines():
    assert {path.name: names for path in GUIDES if (names := undefined_names(path))} == {}


def test_snippets_have_no_placeholders():
    pages = [path for path in GUIDES if path.name != "upgrading.md"]

    assert {path.name: found for path in pages if (found := list(placeholders(path)))} == {}


def test_only_the_readme_and_the_page_on_upgrading_install_from_a_git_url():
    assert [path.name for path in DOCUMENTS if "git+https://" in path.read_text()] == ["README.md", "upgrading.md"]


@pytest.mark.parametrize(
    ("snippets", "expected"),
    [
        (["def f(order): return send(order)"], {"send"}),
        (["def f(order): ...", "f(order)"], {"order"}),
        (["print(os)", "import os"], {"os"}),
        (["import os", "# shop/tasks.py\nprint(os)"], {"os"}),
        (["APPS = [..., 'shop']"], {"[..., 'shop']"}),
        (["print('your-token')"], {"your-token"}),
        (["# shop/tasks.py\nimport os", "# shop/tasks.py\ndef f(): return os", "f()"], set()),
    ],
)
def test_a_snippet_that_cannot_be_pasted_is_found(tmp_path, snippets, expected):
    path = tmp_path / "page.md"
    path.write_text("".join(f"```python\n{text}\n```\n" for text in snippets))

    assert {*undefined_names(path), *placeholders(path)} == expected
