package duckdb

// unborrowed caches the instance from the last call of Borrow, for the next call to reuse.
var unborrowed = make(chan *DB, 1)

// Borrow calls the given function with a DuckDB instance that can't read files. The instance is reused by later
// calls. So the function may parse and bind queries, but must not change the instance.
func Borrow(use func(*DB) error) (err error) {
	var d *DB
	select {
	case d = <-unborrowed:
	default:
		if d, err = Open(Options{Plans: true}); err != nil {
			return err
		}
	}
	err = use(d)
	if d.Abandoned() {
		return err
	}
	select {
	case unborrowed <- d:
	default:
		d.Close()
	}
	return err
}
