"""The views of the ``memory`` benchmark, and the functions that its task shares with them."""

import pandas
from django.template import Context, Template
from rest_framework import serializers, viewsets

from .models import Counter


class CounterSerializer(serializers.ModelSerializer):
    class Meta:
        model = Counter
        fields = ["id", "count"]


class CounterViewSet(viewsets.ModelViewSet):
    queryset = Counter.objects.all()
    serializer_class = CounterSerializer


def render_receipt(counter: Counter) -> str:
    return Template("{{ id }}: {{ count|floatformat:2 }}").render(Context(CounterSerializer(counter).data))


def count_largest_group() -> int:
    return int(pandas.DataFrame(Counter.objects.values()[:100]).groupby("count").size().max())
