import os
from datetime import UTC, datetime

PORT = int(os.environ.get("SHOP_PORT", "8000"))
STARTED_AT = datetime.now(UTC)
COMMISSION_PERCENT = 12
