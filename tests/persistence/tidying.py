"""A function in another module that changes the state which a handler passes to it."""


def tidy(state):
    state.numbers.sort()
