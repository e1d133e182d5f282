"""The dates and durations of pandas, NumPy, pendulum and arrow arrive intact, are refused, or cause a warning."""

import json

import pytest

from tests.support.projects.packages import programs_with
from tests.support.projects.project import Project

pytestmark = pytest.mark.package

BERLIN = "tzinfo=zoneinfo.ZoneInfo(key='Europe/Berlin')"
ARRIVES_AS = {
    "pd.Timestamp('2030-05-17 09:30:00.123456')": "datetime.datetime(2030, 5, 17, 9, 30, 0, 123456)",
    "pd.Timestamp('2030-10-27 01:30Z').tz_convert('Europe/Berlin')": (
        f"datetime.datetime(2030, 10, 27, 2, 30, fold=1, {BERLIN})"
    ),
    "pd.Timedelta('-1500ms')": "datetime.timedelta(days=-1, seconds=86398, microseconds=500000)",
    "pd.Timedelta(np.timedelta64(10**12, 's'))": "datetime.timedelta(days=11574074, seconds=6400)",
    "np.float64(1.5)": "1.5",
    "np.str_('a')": "'a'",
    "pendulum.datetime(2030, 5, 17, tz='Europe/Berlin')": f"datetime.datetime(2030, 5, 17, 0, 0, {BERLIN})",
    "pendulum.date(2030, 5, 17)": "datetime.date(2030, 5, 17)",
    "pendulum.time(9, 30)": "datetime.time(9, 30)",
    "pendulum.duration(seconds=-90)": "datetime.timedelta(days=-1, seconds=86310)",
    "pendulum.duration(months=1)": "datetime.timedelta(days=30)",
    "pendulum.date(2030, 1, 1) - pendulum.date(2031, 3, 15)": "datetime.timedelta(days=-438)",
    "arrow.get('2030-05-17', tzinfo='Europe/Berlin').datetime": f"datetime.datetime(2030, 5, 17, 0, 0, {BERLIN})",
    "pd.NaT": "ValueError",
    "pd.Timestamp('2030-05-17 09:30:00.123456789')": "RuntimeWarning",
    "pd.Timestamp(np.datetime64('12030-01-01', 's'))": "ValueError",
    "pd.Timedelta('1500ns')": "RuntimeWarning",
    "pd.Timedelta(np.timedelta64(10**15, 's'))": "ValueError",
    "pendulum.time(1).diff(pendulum.time(0))": "ValueError",
    "np.float64('nan')": "ValueError",
    **dict.fromkeys(["pd.NA", "pd.Period('2030-05')", "np.datetime64('NaT', 's')", "np.ma.masked"], "TypeError"),
    **dict.fromkeys(["np.timedelta64(5, 'ns')", "np.int64(1)", "arrow.get('2030-05-17')"], "TypeError"),
}
DELAYS = {"pd.Timedelta('5min')": "300.0", "np.int64(5)": "5.0", "np.timedelta64(5, 'ns')": "ValueError"}
SCRIPT = """
import json, sys, warnings
import arrow, numpy as np, pandas as pd, pendulum
from django.conf import settings
settings.configure()
warnings.simplefilter("error", RuntimeWarning)
from django_pgqueue.core import parsing, serialization

def as_result(value):
    text, types = serialization.encode_return_value(value, typed=True, max_bytes=1_000)
    return serialization.typed_values.restore(json.loads(text), types and json.loads(types))

def attempt(function, source):
    try:
        return repr(function(eval(source)))
    except (TypeError, ValueError, RuntimeWarning) as error:
        return type(error).__name__

values, delays = json.load(sys.stdin)
results = {each: attempt(as_result, each) for each in values}
print(json.dumps([results, {each: attempt(parsing.parse_delay, each) for each in delays}]))
"""


def test_a_value_arrives_intact_or_is_refused(tmp_path):
    project = Project(tmp_path, {}, programs_with("pandas", "pendulum", "arrow"))

    output = project.run("python", "-c", SCRIPT, input=json.dumps([ARRIVES_AS, DELAYS]))

    assert json.loads(output) == [ARRIVES_AS, DELAYS]
