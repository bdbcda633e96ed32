//go:build cgo

package derive_test

import (
	"context"

	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/planner/script"
)

// Package script imports derive, so only an external test file can import it.
func init() {
	derive.ReadScript = func(ctx context.Context, db derive.Querier, sql string) (string, error) {
		query, err := script.Parse(ctx, db, sql)
		if err != nil {
			return "", err
		}
		return query.ReplaceTableRefs(ctx, db, func(*script.TableRef) string { return "" })
	}
}
