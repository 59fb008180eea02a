"""Sources whose packets are buffered, and decoded only when their pixels are needed."""
