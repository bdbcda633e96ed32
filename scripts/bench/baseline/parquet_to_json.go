package main

import (
	"bufio"
	"context"
	"encoding/json"
	"os"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"
)

// visit is the record of the function "visits" in scripts/bench/functions.
type visit struct {
	ID    int64     `json:"id"`
	Page  int64     `json:"page"`
	Score float64   `json:"score"`
	User  string    `json:"user"`
	Time  time.Time `json:"time"`
}

// doubleScores does the work of the function "visits" in a plain loop. It reads a Parquet file, and prints JSON lines.
func doubleScores(path string) error {
	input, err := file.OpenParquetFile(path, false)
	if err != nil {
		return err
	}
	defer input.Close()
	reader, err := pqarrow.NewFileReader(input, pqarrow.ArrowReadProperties{BatchSize: 8192}, memory.DefaultAllocator)
	if err != nil {
		return err
	}
	batches, err := reader.GetRecordReader(context.Background(), nil, nil)
	if err != nil {
		return err
	}
	defer batches.Release()

	out := bufio.NewWriterSize(os.Stdout, 1<<20)
	encoder := json.NewEncoder(out)
	var v visit
	for batches.Next() {
		columns := batches.RecordBatch().Columns()
		ids, pages := columns[0].(*array.Int64), columns[1].(*array.Int64)
		scores := columns[2].(*array.Float64)
		users := columns[3].(*array.String)
		times := columns[4].(*array.Timestamp)
		for i := range ids.Len() {
			at := time.UnixMicro(int64(times.Value(i))).UTC()
			v = visit{ids.Value(i), pages.Value(i), 2 * scores.Value(i), strings.Clone(users.Value(i)), at}
			if err := encoder.Encode(&v); err != nil {
				return err
			}
		}
	}
	if err := batches.Err(); err != nil {
		return err
	}
	return out.Flush()
}
