package output

import (
	"bytes"
	"context"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/sink"
)

// WriteCommit writes one commit of a stream on a cluster. Each commit is a complete file, but the output looks like that
// of a local stream: it repeats a CSV header or an Arrow schema only if the columns have changed.
func (w *Writer) WriteCommit(ctx context.Context, job *pb.Job, commit api.Commit) error {
	w.SanitizeIfUntrusted(job)
	produced := commit.Header.GetFormat()
	as, err := w.chooseOutputFormat(produced)
	if err != nil {
		return err
	}

	data := commit.Data
	switch produced {
	case pb.Format_FORMAT_ARROW:
		return w.writeArrowCommit(ctx, data, as)
	case pb.Format_FORMAT_CSV:
		if header := csvHeader(data); bytes.Equal(header, w.streamHeader) {
			data = data[len(header):]
		} else {
			w.streamHeader = bytes.Clone(header)
		}
	}
	_, err = w.Write(data)
	return err
}

// csvHeader returns the first record of a CSV file. A column's name may contain a line break.
func csvHeader(file []byte) []byte {
	isInsideQuotes := false
	for i, c := range file {
		if c == '"' {
			isInsideQuotes = !isInsideQuotes
		} else if c == '\n' && !isInsideQuotes {
			return file[:i+1]
		}
	}
	return file
}

func (w *Writer) writeArrowCommit(ctx context.Context, data []byte, as string) error {
	if as == Table { // the default on a terminal, which needs a complete result
		as = CSV
	}
	if w.streamConsole == nil {
		w.streamConsole = &sink.Console{Out: w, Format: parseFormat(as)}
	}

	results := &sink.EpochResults{OnNote: w.addNote}
	defer results.Release()
	for batch, err := range format.ReadMultiSchemaArrow(bytes.NewReader(data)) {
		if err != nil {
			return err
		}
		if err := results.WriteRecords(batch); err != nil {
			return err
		}
	}
	return w.streamConsole.Commit(ctx, results, nil)
}
