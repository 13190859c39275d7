from functools import wraps


def ignoring(*items):
    def decorate(method):
        @wraps(method)
        def wrapper(self, event):
            if event.item not in items:
                method(self, event)

        return wrapper

    return decorate
