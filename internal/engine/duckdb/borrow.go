package duckdb

// unborrowed holds the instance of the last Borrow.
var unborrowed = make(chan *DB, 1)

// Borrow calls use with an instance that reads no file, and keeps that instance for the next call. Use may parse and
// bind, but must change nothing.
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
