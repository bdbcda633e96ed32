package duckdb

// unborrowed holds the idle instance that the last Borrow left behind.
var unborrowed = make(chan *DB, 1)

// Borrow calls the function use with an instance that can't read files, and keeps that instance for the next call.
// The function may parse and bind queries, but must not change the instance.
func Borrow(use func(*DB) error) (err error) {
	var d *DB
	select {
	case d = <-unborrowed:
	default:
		if d, err = Open(Options{Plans: true}); err != nil {
			return err
		}
	}
	if err = use(d); d.Abandoned() {
		return err
	}
	select {
	case unborrowed <- d:
	default:
		d.Close()
	}
	return err
}
