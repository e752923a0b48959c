"""Counts the bytecodes of a support agent's turn, a get and a put, in the nodes and the client.

Three real nodes and a real application run unchanged, but one thread at a time and on a simulated
clock. A thread keeps the processor until it would wait, each `select` takes 50 us, and when all
threads wait, the clock jumps to the next timer. So heartbeats, batches and background work have a
realistic share, and the machine's load has no effect. Work inside C code is not seen.

    __main__.py     the command, and the comparison with the saved counts
    processes.py    starts the nodes and the application, and adds up their counts
    scheduler.py    decides which thread runs, and advances the clock
    shared.py       the clock and the flags, in memory that all processes share
    participant.py  puts a process on that clock, and lets the scheduler run its threads
    application.py  the agent and its turns
    plain_calls.py  the gets and puts, of one client and of 64
    tally.c         counts bytecodes by function; a tracer in Python would take many times as long
"""
