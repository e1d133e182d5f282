"""``pgqueue effects``: list the effects that are in doubt, and record their outcome."""

from typing import Any

from django.core.management.base import CommandError

from django_pgqueue.core.parsing import parse_integer, parse_json
from django_pgqueue.core.serialization import encode_result
from django_pgqueue.models.calls import PREVIEW_BYTES
from django_pgqueue.models.effects import (
    HOLDS_JOBS,
    IS_OPEN,
    Effect,
    EffectStatus,
    is_answerable,
    mask_effects,
    record_outcome,
    with_state,
)

from ..arguments import parsed_by
from .base import Invocation, add_dry_run, add_subcommand, job_id, table

SHOWN_EFFECTS = 20
COLUMNS = ("id", "key", "job_id", "result", "error", "began_at", "ended_at")


def add_subcommands(subparsers: Any) -> None:
    parser = add_subcommand(
        subparsers,
        "effects",
        manage_effects,
        "list unconfirmed effects, or record their outcome",
        "Exits with status 1 if the outcome of an effect given by ID was not recorded.",
    )
    parser.add_argument("ids", type=job_id, nargs="*", metavar="ID", help="effect IDs")
    parser.add_argument("--holding", action="store_true", help="only effects for which jobs are held or have failed")
    parser.add_argument(
        "--limit",
        type=parsed_by(parse_integer, minimum=1, maximum=2**63 - 1),
        metavar="N",
        help=f"only the newest N effects (default: {SHOWN_EFFECTS} when listing)",
    )
    answers = parser.add_mutually_exclusive_group()
    answers.add_argument("--happened", action="store_true", help="record that the effects happened")
    answers.add_argument("--not-happened", action="store_true", help="let the next attempt perform the effects")
    parser.add_argument("--result", type=parsed_by(parse_json), metavar="JSON", help="with --happened: their result")
    add_dry_run(parser)


def manage_effects(command: Invocation) -> None:
    options = command.options
    if options["result"] is not None and not options["happened"]:
        raise CommandError("--result requires --happened.")
    effects = with_state(Effect.objects.using(command.backend.database)).order_by("-pk")
    effects = effects.filter(pk__in=options["ids"]) if options["ids"] else effects.filter(IS_OPEN)
    effects = effects.filter(HOLDS_JOBS) if options["holding"] else effects
    if options["happened"] or options["not_happened"]:
        _answer(command, effects[: options["limit"]])
    else:
        _list(command, list(effects[: options["limit"] or SHOWN_EFFECTS]))


def _answer(command: Invocation, effects: Any) -> None:
    options, happened = command.options, command.options["happened"]
    if not (options["ids"] or options["holding"]):
        raise CommandError("Specify effect IDs or --holding.")
    try:
        encode_result(options["result"])
    except (TypeError, ValueError) as error:
        raise CommandError(str(error)) from error
    answered = [
        effect
        for effect in effects
        if is_answerable(effect, happened=happened)
        and (command.is_dry_run or record_outcome(effect, effect.token, happened=happened, result=options["result"]))
    ]
    recorded = [effect.pk for effect in answered]
    skipped = (len(set(options["ids"])) or len(effects)) - len(recorded)
    if options["json"]:
        command.print_json({"recorded": recorded, "skipped": skipped, **command.dry_run_json})
    else:
        others = f", {skipped} skipped (in progress, already answered or finished, or not found)" if skipped else ""
        command.print(command.outcome(f"{len(recorded)} recorded{others}"))
        if any(effect.failed_count for effect in answered):
            command.note("Jobs that have failed for these effects run again only if you requeue them.")
    if skipped and options["ids"]:
        raise SystemExit(1)


def _list(command: Invocation, effects: list[Any]) -> None:
    if command.options["json"]:
        command.print_json([{**{name: getattr(each, name) for name in COLUMNS}, **_computed(each)} for each in effects])
    elif effects:
        mask_effects(effects, PREVIEW_BYTES)
        rows = (
            map(
                str,
                (each.pk, _state(each), each.job_id or "", each.held_count, each.failed_count, each, each.masked.error),
            )
            for each in effects
        )
        titles = ("id", "state", "job", "held", "failed", "key", "error")
        command.print(table(titles, map(list, rows), ("state", "key", "error")), multiline=True)
        if len(effects) == (command.options["limit"] or SHOWN_EFFECTS):
            command.note(f"Showing the newest {len(effects)}. Use --limit to show more.")
    else:
        command.note("No matching effects.")


def _computed(effect: Any) -> dict[str, Any]:
    return {"state": _state(effect), "held": effect.held_count, "failed": effect.failed_count}


def _state(effect: Any) -> str:
    if effect.status == EffectStatus.BEGUN:
        return "in progress" if effect.is_in_progress else EffectStatus.UNKNOWN.value
    return effect.status
