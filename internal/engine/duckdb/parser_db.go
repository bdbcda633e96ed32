package duckdb

// idleParserDB caches the instance from the last call of WithParserDB, for the next call to reuse.
var idleParserDB = make(chan DB, 1)

// WithParserDB calls the given function with a DuckDB instance that can't read files. The instance is reused by later
// calls. So the function may parse and bind queries, but must not change the instance.
func WithParserDB(use func(DB) error) (err error) {
	var d DB
	select {
	case d = <-idleParserDB:
	default:
		if d, err = Open(Options{PlanningOnly: true}); err != nil {
			return err
		}
	}

	err = use(d)
	if d.IsAbandoned() {
		return err
	}
	select {
	case idleParserDB <- d:
	default:
		d.Close()
	}
	return err
}
