"""The HTTP interface and the page. Start reading at ``routes``."""
