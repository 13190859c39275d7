CHARGES = []


def charge(function):
    CHARGES.append(function)
    return function
