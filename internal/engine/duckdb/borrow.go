//go:build cgo

package duckdb

import (
	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/duckdb/startup"
)

// Borrow calls use with an instance whose database then goes to the next Open, since starting one takes
// longer than a small job. Use may parse and bind, but must change nothing.
func Borrow(use func(*DB) error) error {
	d, err := Open()
	if err != nil {
		return err
	}
	if err = use(d); d.Abandoned() {
		return err
	}
	d.Forget()
	bindings.Disconnect(&d.conn)
	startup.Return(d.db)
	return err
}
