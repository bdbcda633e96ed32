//go:build cgo

package sql

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func openDB(t *testing.T) duckdb.DB {
	t.Helper()
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	return db
}

// queryPart is a part that holds the result of a query.
func queryPart(t *testing.T, query string) processor.Part {
	return processor.Part{Name: "part", EstimatedBytes: 100, ToRow: -1, Records: func(ctx context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			db := openDB(t)
			columns, _ := db.Describe(ctx, query) // ignore the error, because Query below reports it too
			result, err := db.Query(ctx, query)
			if err != nil {
				yield(nil, err)
				return
			}
			defer result.Close()
			result.AnnotateColumnTypes(columns)
			result.Records()(yield)
		}
	}}
}

func TestArrowInput_ReadsSeveralParts(t *testing.T) {
	in := processor.Input{
		Format:  pb.Format_FORMAT_ARROW,
		Columns: columns("k UUID", "n HUGEINT"),
		Parts: []processor.Part{
			queryPart(t, "SELECT '00000000-0000-0000-0000-00000000000'||(range % 2) AS k, range::HUGEINT AS n FROM range(5000)"),
			queryPart(t, "SELECT '00000000-0000-0000-0000-000000000001' AS k, range::HUGEINT AS n FROM range(0)"),
			queryPart(t, "SELECT '00000000-0000-0000-0000-000000000001' AS k, 170141183460469231731687303715884105727::HUGEINT - 10000000 AS n"),
		},
	}
	for query, want := range map[string]string{
		"SELECT typeof(k), typeof(n), count(*) FROM batch GROUP BY ALL":                 "UUID|HUGEINT|5001",
		"SELECT right(k::VARCHAR, 1), sum(n)::VARCHAR FROM batch GROUP BY k ORDER BY k": "0|6247500\n1|170141183460469231731687303715880355727",
		"SELECT count(*) FROM batch a JOIN batch b USING (n)":                           "5001",
		"SELECT count(*) FROM batch WHERE n = (SELECT max(n) FROM batch)":               "1",
		"SELECT n::INTEGER FROM batch LIMIT 2":                                          "0\n1",
	} {
		a := newAttempt(t)
		rows, err := runQuery(t, a, query, in)
		wantRows(t, rows, err, want)
		if a.records != 5001 && !strings.Contains(query, "LIMIT") {
			t.Errorf("%s: %d records were counted, want 5001", query, a.records)
		}
	}
	broken := errors.New("broken")
	in.Parts = append(in.Parts, processor.Part{Records: func(context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) { yield(nil, broken) }
	}})
	if _, err := runQuery(t, newAttempt(t), "SELECT count(*) FROM batch", in); !errors.Is(err, broken) {
		t.Errorf("a part that breaks: %v", err)
	}
}

// A query's columns keep their types in the next query, even if Arrow has no equivalent type.
func TestArrowInput_KeepsDuckDBTypesBetweenQueries(t *testing.T) {
	in := processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{queryPart(t, "SELECT -5::HUGEINT AS n, 7::DECIMAL(38, 0) AS d")}}
	rows, err := runQuery(t, newAttempt(t), "SELECT typeof(n), (n // 7)::VARCHAR, typeof(d) FROM batch", in)
	wantRows(t, rows, err, "HUGEINT|0|DECIMAL(38,0)")
}

func TestInstance_ReadsSuccessiveArrowStreams(t *testing.T) {
	step, _ := newStep(&workpb.SqlStep{Query: "SELECT sum(n)::BIGINT FROM batch", Columns: columns("n BIGINT")}, Options{})
	defer step.Close()
	for i := range 5 {
		a, out := newAttempt(t), rowCollector{}
		in := processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{queryPart(t, fmt.Sprintf("SELECT range AS n FROM range(%d)", i+1))}}
		err := step.Run(t.Context(), &a.Attempt, in, &out)
		wantRows(t, out.rows, err, fmt.Sprint(i*(i+1)/2))
	}
}

// Parts whose column names differ are refused. DuckDB matches columns by position, so it would silently swap the
// values of reordered columns.
func TestArrowInput_RejectsChangedColumnNames(t *testing.T) {
	const first = "SELECT 1 AS a, 2 AS b, [{'x': 1, 'y': 2}] AS s"
	for second, refused := range map[string]bool{
		"SELECT 2 AS b, 1 AS a, [{'x': 1, 'y': 2}] AS s":             true,
		"SELECT 1 AS a, 2 AS b, [{'y': 2, 'x': 1}] AS s":             true,
		"SELECT 1 AS A, 2 AS b, [{'X': 1, 'y': 2}] AS s":             false,
		"SELECT 2 AS b, 1 AS a, [{'x': 1, 'y': 2}] AS s WHERE false": false,
	} {
		in := processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{queryPart(t, first), queryPart(t, second)}}
		rows, err := runQuery(t, newAttempt(t), "SELECT max(a), max(s[1].x) FROM batch", in)
		if !refused {
			wantRows(t, rows, err, "1|1")
		} else if err == nil || !strings.Contains(err.Error(), "changes its columns") {
			t.Errorf("%s: got %v, %v", second, rows, err)
		}
	}
}
