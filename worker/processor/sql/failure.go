package sql

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"syscall"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/processor"
)

// failure gives an error its class.
func (r *run) failure(ctx context.Context, err error) error {
	if _, ok := errors.AsType[*processor.Failure](err); ok || err == nil {
		return err
	}
	if _, ok := errors.AsType[writeError](err); ok {
		return errors.Unwrap(err)
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	kind, ok := duckdb.KindOf(err)
	if !ok {
		return err
	}
	message := strings.TrimSpace(err.Error())
	switch kind {
	case duckdb.KindMemory:
		message, _, _ = strings.Cut(message, "\n") // DuckDB goes on to suggest settings that a job can't change
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY, "the query needs more memory than it may use (--max-memory): %s", message)
	case duckdb.KindQuery, duckdb.KindPermission:
		return processor.Fatal("%s", message)
	case duckdb.KindData:
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA, "%s", message)
	case duckdb.KindIO:
		if strings.Contains(strings.ToLower(message), "no space left") {
			return fmt.Errorf("%w (%s)", syscall.ENOSPC, message)
		}
	}
	return err
}
