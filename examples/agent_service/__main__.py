"""``python -m examples.agent_service``: the service on http://127.0.0.1:8000, or another ``PORT``."""

import os
import sys

import uvicorn
from pydantic_ai import UserError

if __name__ == "__main__":
    try:
        from examples.agent_service.http import create_app
    except (UserError, ImportError) as error:
        sys.exit(f"The service cannot start. Check AGENT_MODEL and its provider: {error}")
    app = create_app(os.environ.get("ACTORKIT_JOURNAL", "sqlite:///agents.db"))
    # Open event streams would otherwise keep the server from stopping.
    uvicorn.run(app, port=int(os.environ.get("PORT", "8000")), timeout_graceful_shutdown=3)
