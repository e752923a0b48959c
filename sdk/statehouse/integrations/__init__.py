"""Keeps the state of agent frameworks in Statehouse: one module for each framework."""
