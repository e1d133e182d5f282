"""Situations, cases and reference models for the tests of one feature each."""
