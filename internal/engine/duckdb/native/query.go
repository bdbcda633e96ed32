//go:build cgo

package native

import (
	"context"
	"regexp"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A query's result is streamed, so a query lasts from startQuery until Result.Close. During that time, the Result holds
// the DB's lock, and cancelling the context interrupts DuckDB. Close also decides whether the prepared statement stays
// cached, because its plan is known only after the first run.

// Result is the result of a running query. The DB can't run another query until the Result is closed.
type Result struct {
	db               *DB
	ctx              context.Context
	stopInterrupting func()         // stops listening to ctx
	statement        *preparedQuery // nil if the query could not be prepared
	result           bindings.Result
	arrowOptions     bindings.ArrowOptions
	schema           *arrow.Schema
	isClosed         bool
}

// Query implements duckdb.DB.
func (d *DB) Query(ctx context.Context, query string) (duckdb.Result, error) {
	return d.startQuery(ctx, query, nil, false)
}

// QueryCached implements duckdb.DB.
func (d *DB) QueryCached(ctx context.Context, query string) (duckdb.Result, error) {
	return d.startQuery(ctx, query, nil, true)
}

func (d *DB) startQuery(ctx context.Context, query string, args []string, cache bool) (duckdb.Result, error) {
	// Check ctx before starting, because a short query could finish before it is interrupted.
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}

	d.lock.Lock()
	r := &Result{db: d, ctx: ctx, stopInterrupting: d.interruptOnCancel(ctx)}
	if err := r.start(query, args, cache); err != nil {
		r.Close()
		return nil, causeIfInterrupted(ctx, err)
	}
	return r, nil
}

// start prepares and starts the query, and learns its schema.
func (r *Result) start(query string, args []string, cache bool) error {
	statement, err := r.db.prepare(query, cache)
	if err != nil {
		return err
	}
	r.statement = statement
	for i, arg := range args {
		if bindings.BindVarchar(statement.PreparedStatement, bindings.IdxT(i+1), arg) == bindings.StateError {
			return newError(bindings.PrepareError(statement.PreparedStatement))
		}
	}

	var pending bindings.PendingResult
	state := bindings.PendingPreparedStreaming(statement.PreparedStatement, &pending)
	defer bindings.DestroyPending(&pending)
	if state == bindings.StateError {
		return newError(bindings.PendingError(pending))
	}
	if bindings.ExecutePending(pending, &r.result) == bindings.StateError {
		return newError(bindings.ResultError(&r.result))
	}

	r.arrowOptions = bindings.ResultGetArrowOptions(&r.result)
	r.schema, err = r.importSchema()
	return err
}

// sampleClausePattern matches a query that takes a sample. The plan's operators don't always reveal a sample, because
// DuckDB may push it into a table scan. A false match inside a string literal is harmless, and only costs time.
var sampleClausePattern = regexp.MustCompile(`(?i)(USING\s+|TABLE)SAMPLE\b`)

// prepare returns a prepared statement for a query. If the cache of prepared statements is full, prepare empties
// it.
func (d *DB) prepare(query string, cache bool) (*preparedQuery, error) {
	if s := d.preparedByQuery[query]; s != nil {
		return s, nil
	}

	s := &preparedQuery{query: query, isCached: cache, hasFixedSampleSeed: cache && sampleClausePattern.MatchString(query)}
	before := d.streamFunc.bindCount
	if bindings.Prepare(d.conn, query, &s.PreparedStatement) == bindings.StateError {
		defer bindings.DestroyPrepare(&s.PreparedStatement)
		return nil, newError(bindings.PrepareError(s.PreparedStatement))
	}
	s.streamScanCount = d.streamFunc.bindCount - before

	if cache {
		if len(d.preparedByQuery) == maxPreparedQueries {
			d.clearPreparedLocked()
		}
		d.preparedByQuery[query] = s
	}
	return s, nil
}

// Schema implements duckdb.Result.
func (r *Result) Schema() *arrow.Schema { return r.schema }

// AnnotateColumnTypes implements duckdb.Result.
func (r *Result) AnnotateColumnTypes(columns []*workpb.Column) {
	r.schema = format.WithTypeTags(r.schema, columns)
}

// Records implements duckdb.Result.
func (r *Result) Records() processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for more := true; more; {
			batch, err := r.nextBatch()
			if batch == nil && err == nil {
				return
			}
			more = yield(batch, err) && err == nil
			if batch != nil {
				batch.Release()
			}
		}
	}
}

// nextBatch returns the next batch, or nil at the end of the result. The caller releases the batch.
func (r *Result) nextBatch() (arrow.RecordBatch, error) {
	var chunk bindings.DataChunk
	if bindings.StreamFetchChunk(r.result, &chunk) == bindings.StateError {
		if message := bindings.ResultError(&r.result); message != "" {
			return nil, causeIfInterrupted(r.ctx, newError(message))
		}
		return nil, nil
	}
	defer bindings.DestroyDataChunk(&chunk)
	if bindings.DataChunkGetSize(chunk) == 0 {
		return nil, nil
	}
	return r.importChunk(chunk)
}

// Close implements duckdb.Result.
func (r *Result) Close() {
	if r.isClosed {
		return
	}
	r.isClosed = true
	bindings.DestroyArrowOptions(&r.arrowOptions)
	bindings.DestroyResult(&r.result)

	switch s := r.statement; {
	case s == nil:
	case !s.isCached:
		bindings.DestroyPrepare(&s.PreparedStatement)
	case s.hasFixedSampleSeed, !s.hasRun && !r.db.lastPlanIsReusable(): // the statement must not run again
		bindings.DestroyPrepare(&s.PreparedStatement)
		delete(r.db.preparedByQuery, s.query)
	default:
		s.hasRun = true
	}

	r.stopInterrupting()
	r.db.lock.Unlock()
}

// interruptRetryInterval is the interval at which an interrupt is repeated. Repeating is necessary because a query that
// is just about to start misses the interrupt.
const interruptRetryInterval = 5 * time.Millisecond

// interruptOnCancel interrupts the connection's query when ctx ends, until release is called.
func (d *DB) interruptOnCancel(ctx context.Context) (release func()) {
	released := make(chan struct{})
	done := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer close(done)
		for {
			bindings.Interrupt(d.conn)
			select {
			case <-released:
				return
			case <-time.After(interruptRetryInterval):
			}
		}
	})
	return func() {
		close(released)
		if !stop() {
			<-done
		}
	}
}

// causeIfInterrupted returns the cause of ctx's cancellation if err is the resulting interrupt. It returns any other
// error unchanged.
func causeIfInterrupted(ctx context.Context, err error) error {
	if kind, _ := duckdb.KindOf(err); kind == duckdb.KindInterrupt && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// errorKindsByPrefix maps the first words of DuckDB's error messages to error kinds.
var errorKindsByPrefix = map[string]duckdb.ErrorKind{
	"Out of Memory": duckdb.KindMemory, "Permission": duckdb.KindPermission, "INTERRUPT": duckdb.KindInterrupt, "IO": duckdb.KindIO,
	"INTERNAL": duckdb.KindInternal, "FATAL": duckdb.KindInternal, "NullPointer": duckdb.KindInternal,
	"Parser": duckdb.KindQuery, "Syntax": duckdb.KindQuery, "Binder": duckdb.KindQuery, "Catalog": duckdb.KindQuery, "Planner": duckdb.KindQuery, "Invalid": duckdb.KindQuery,
	"Not implemented": duckdb.KindQuery, "Parameter Not Resolved": duckdb.KindQuery, "Parameter Not Allowed": duckdb.KindQuery,
}

// newError converts an error message from DuckDB to an error of the matching Kind.
func newError(message string) error {
	words, _, _ := strings.Cut(message, " Error")
	if kind, ok := errorKindsByPrefix[words]; ok {
		return &duckdb.Error{Kind: kind, Message: message}
	}
	return &duckdb.Error{Kind: duckdb.KindData, Message: message}
}
