// This header declares the functions of DuckDB's C interface that carry Arrow data, and our callbacks for DuckDB.
// The Go bindings offer the former only behind a build tag, which declaring them here avoids. Handles are opaque
// pointers, as everywhere in that interface.
#ifndef MILLRACE_DUCKDB_ARROW_H
#define MILLRACE_DUCKDB_ARROW_H

#include <stdint.h>

struct ArrowSchema;
struct ArrowArray;

extern void *duckdb_to_arrow_schema(void *options, void **types, const char **names, uint64_t columns,
                                    struct ArrowSchema *out);
extern void *duckdb_data_chunk_to_arrow(void *options, void *chunk, struct ArrowArray *out);
extern void *duckdb_schema_from_arrow(void *connection, struct ArrowSchema *schema, void **out);
extern void *duckdb_data_chunk_from_arrow(void *connection, struct ArrowArray *array, void *converted, void **out);
extern void duckdb_destroy_arrow_converted_schema(void **schema);

// These return the callbacks of the table function that reads streams: bind declares its columns, init receives the
// columns that a query needs, next fills a chunk, and drop frees the data of bind or init.
void *millrace_stream_bind(void);
void *millrace_stream_init(void);
void *millrace_stream_next(void);
void *millrace_stream_drop(void);

#endif
