package source

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ReadTextSample reads about the first n bytes of a fragment's text, up to a line end. The text is decompressed,
// converted to UTF-8, and has no byte order mark. If n bytes hold only one line, ReadTextSample reads more, because
// that line may be just a header. The dialect is not yet known, so the text may end inside a quoted value.
func ReadTextSample(ctx context.Context, src *pb.Source, f *workpb.Fragment, n int64, o Options) (textreader.Sample, error) {
	in, err := openFileAsLines(ctx, src, f, o)
	if err != nil {
		return textreader.Sample{}, err
	}
	defer in.Close()

	buf := make([]byte, 0, max(n, 1<<10)+1)
	for {
		m, err := protocol.ReadChunk(in, buf[len(buf):cap(buf)])
		buf = buf[:len(buf)+m]
		switch {
		case err == io.EOF:
			return textreader.Sample{Text: buf, IsWholeFile: true}, nil
		case err != nil:
			return textreader.Sample{}, err
		}

		lines := TrimPartialLine(buf)
		hasSeveralLines := len(TrimPartialLine(textreader.TrimLineEnd(lines))) > 0
		isOverLimit := int64(len(buf)) > MaxRecordBytes(src)
		if hasSeveralLines || len(lines) > 0 && isOverLimit {
			return textreader.Sample{Text: lines}, nil
		}
		if isOverLimit {
			return textreader.Sample{}, recordTooLongError(f, 0, MaxRecordBytes(src))
		}
		buf = append(make([]byte, 0, 4*cap(buf)), buf...)
	}
}

// ReadJSONDocumentSample is like ReadTextSample, but for JSON documents. The text has at least one whole record, if the
// file has any, and may end inside the next record.
func ReadJSONDocumentSample(ctx context.Context, src *pb.Source, f *workpb.Fragment, n int64, o Options) (textreader.Sample, error) {
	in, err := openFileAsLines(ctx, src, f, o)
	if err != nil {
		return textreader.Sample{}, err
	}
	defer in.Close()

	var text bytes.Buffer // keep a copy of the original text, because the scanner strips arrays' punctuation
	dialect := &textreader.Dialect{Format: textreader.JSON, MultilineJSON: true, MaxRecordBytes: MaxRecordBytes(src)}
	_, err = textreader.NewScanner(dialect, io.TeeReader(in, &text), 0).Next(make([]byte, max(n, 1<<10)))
	if err == nil || err == io.EOF {
		_, err = io.CopyN(&text, in, 1) // one more byte shows whether the file has ended
	}

	// Malformed JSON is not an error here, because the batch that reads it reports it as a bad record.
	if _, broken := errors.AsType[*textreader.MalformedJSONError](err); err == nil || err == io.EOF || broken {
		return textreader.Sample{Text: text.Bytes(), IsWholeFile: err == io.EOF}, nil
	}
	return textreader.Sample{}, format.WrapScanError(err, f.GetPath())
}

// openFileAsLines opens a whole file as text of an unknown dialect.
func openFileAsLines(ctx context.Context, src *pb.Source, f *workpb.Fragment, o Options) (io.ReadCloser, error) {
	r := NewReader(src, &workpb.Plan{Format: pb.Format_FORMAT_LINES}, o)
	r.keepsLineEnds = true
	return r.openSplitText(ctx, &workpb.Split{To: f.GetExtent(), Source: f})
}

// TrimPartialLine trims an incomplete last line from a text whose line ending is unknown. It cuts after the last \n, or
// after the last \r if there is no \n. A single \r at the very end doesn't count, because a \n may still follow.
func TrimPartialLine(text []byte) []byte {
	end := bytes.LastIndexByte(text, '\n')
	if first := bytes.IndexByte(text, '\r'); end < 0 && first < len(text)-1 {
		end = bytes.LastIndexByte(text, '\r')
	}
	return text[:end+1]
}

// PickSampleIndexes picks about n fragments for a sample, and returns their indexes. It picks the first, the last, the
// largest, and some in between. It skips empty files.
func PickSampleIndexes(fragments []*workpb.Fragment, n int) []int {
	var nonEmpty []int
	largest := -1
	for i, f := range fragments {
		if !isNonEmpty(f) {
			continue
		}
		nonEmpty = append(nonEmpty, i)
		if largest < 0 || f.GetSizeBytes() > fragments[largest].GetSizeBytes() {
			largest = i
		}
	}

	if len(nonEmpty) <= n {
		return nonEmpty
	}
	picked := []int{largest}
	for k := range n {
		picked = append(picked, nonEmpty[k*(len(nonEmpty)-1)/(n-1)])
	}
	slices.Sort(picked)
	return slices.Compact(picked)
}
