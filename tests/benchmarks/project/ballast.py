"""About 200 MB of classes, functions and data, which stand for the imports of a large project."""


def _make_class(number: int) -> type:
    def make_method(name: str):
        return lambda self, default=(name, number): default

    names = [f"field_{number}_{index}" for index in range(20)]
    fields = {name: {"label": name.title(), "choices": [name, number]} for name in names}
    return type(f"Model{number}", (), {"fields": fields, **{name: make_method(name) for name in names}})


CLASSES = [_make_class(number) for number in range(13_500)]
