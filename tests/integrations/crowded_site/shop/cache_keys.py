from cachalot.utils import get_query_cache_key


def for_query(compiler):
    return f"{compiler.connection.schema_name}:{get_query_cache_key(compiler)}"
