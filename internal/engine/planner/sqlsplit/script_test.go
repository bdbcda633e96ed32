//go:build cgo

package sqlsplit_test

import (
	"context"

	"github.com/millrace/millrace/internal/engine/planner/sqlscript"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
)

// Package sqlscript imports sqlsplit, so only an external test file can import it.
func init() {
	sqlsplit.ReadScript = func(ctx context.Context, db sqlsplit.Querier, sql string) (string, error) {
		query, err := sqlscript.Parse(ctx, db, sql)
		if err != nil {
			return "", err
		}
		return query.ReplaceTableRefs(ctx, db, func(*sqlscript.TableRef) string { return "" })
	}
}
