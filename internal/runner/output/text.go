package output

import (
	"encoding/csv"
	"io"
	"iter"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/protocol"
)

// writeCSV writes a CSV header and then the job's CSV result, which has no header of its own. If the job
// fails before its first record, nothing is written.
func (w *Writer) writeCSV(result *api.Result) error {
	h := &headerWriter{w, format.NamesOf(protocol.ColumnsOf(result.Header()))}
	if err := concatenate(result.Outputs(), h); err != nil {
		return err
	}
	return h.writeHeader()
}

// headerWriter writes a CSV header before the first data.
type headerWriter struct {
	to    io.Writer
	names []string // the column names; nil once the header is written
}

func (h *headerWriter) Write(p []byte) (int, error) {
	if len(p) > 0 {
		if err := h.writeHeader(); err != nil {
			return 0, err
		}
	}
	return h.to.Write(p)
}

func (h *headerWriter) writeHeader() error {
	if len(h.names) == 0 {
		return nil
	}
	header := [][]string{h.names}
	h.names = nil
	return csv.NewWriter(h.to).WriteAll(header)
}

// concatenate writes the outputs of a job's batches one after the other. If an output is text without a
// final newline, concatenate adds a newline before the next output, so that two lines don't merge.
// Binary outputs stay unchanged.
func concatenate(outputs iter.Seq2[io.Reader, error], to io.Writer) error {
	w, buffer := &format.Joiner{To: to}, make([]byte, 256<<10)
	for output, err := range outputs {
		if err != nil {
			return err
		}
		w.Next()
		if _, err := io.CopyBuffer(w, output, buffer); err != nil {
			return err
		}
	}
	return nil
}
