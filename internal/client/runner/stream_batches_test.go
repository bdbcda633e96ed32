package runner

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/tests/must"
)

// startBatching runs batchRecords in the background. The error is valid once the channel is closed.
func startBatching(ctx context.Context, from io.Reader, dialect textreader.Dialect) (<-chan inputBatch, *error) {
	batches, err := make(chan inputBatch), new(error)
	go func() {
		defer close(batches)
		*err = batchRecords(ctx, from, func([]byte) (*textreader.Dialect, bool) { return &dialect, true }, batches)
	}()
	return batches, err
}

func TestBatchRecords_SendsWholeLinesThatFitAnAppend(t *testing.T) {
	longest := strings.Repeat("x", api.MaxAppendBytes-1)
	many := strings.Repeat("a line\n", api.MaxAppendBytes/2)
	for name, c := range map[string]struct {
		input, want string
		end         error
		wantErr     string
	}{
		"empty":              {"", "", io.EOF, ""},
		"no last newline":    {"a\nb", "a\nb\n", io.EOF, ""},
		"many lines":         {many, many, io.EOF, ""},
		"the longest line":   {"a\n" + longest, "a\n" + longest + "\n", io.EOF, ""},
		"a line too long":    {"a\n" + longest + "x\nb\n", "a\n<xxx>b\n", io.EOF, ""},
		"a much longer line": {"a\n" + strings.Repeat(longest, 3) + "\nb\n", "a\n<xxx>b\n", io.EOF, ""},
		"a long last line":   {"a\n" + longest + longest, "a\n<xxx>", io.EOF, ""},
		"only CRs":           {"a\rb\r", "", io.EOF, "carriage returns"},
		"many CRs":           {strings.ReplaceAll(many, "\n", "\r"), "", io.EOF, "carriage returns"},
		"CRs in last line":   {"a\nb\rc", "a\nb\rc\n", io.EOF, ""},
		"a read error":       {"a\nhalf", "a\n", errors.New("the disk is gone"), "the disk is gone"},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			batches, err := startBatching(ctx, io.MultiReader(strings.NewReader(c.input), iotest.ErrReader(c.end)), textreader.Dialect{})
			var got []byte
			for batch := range batches {
				lines := batch.text
				if batch.isTruncated {
					lines = fmt.Appendf(nil, "<%.3s>", lines)
				} else if len(lines) > api.MaxAppendBytes || lines[len(lines)-1] != '\n' {
					t.Errorf("%s: a batch of %d bytes ends in %q", name, len(lines), lines[len(lines)-1])
				}
				got = append(got, lines...)
			}
			if string(got) != c.want || (*err != nil) != (c.wantErr != "") || *err != nil && !strings.Contains((*err).Error(), c.wantErr) {
				t.Errorf("%s: got %d bytes and %v, want %d bytes and %q", name, len(got), *err, len(c.want), c.wantErr)
			}
			cancel()
			time.Sleep(endOfInputDelay) // lets the reader's goroutine end
		})
	}
}

func TestBatchRecords_CutsCSVBetweenRecords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		from, to := io.Pipe()
		go func() {
			long := "3,\"" + strings.Repeat("a line\n", api.MaxAppendBytes/5) + "\"\n"
			for _, text := range []string{"1,x\n2,\"y\n", "z\"\n", long + "4,x\n", "5,\"never closed\n6,x\n"} {
				must.Get(io.WriteString(to, text))
				time.Sleep(time.Second)
			}
			to.Close()
		}()

		batches, err := startBatching(t.Context(), from, textreader.Dialect{Format: textreader.CSV, Delimiter: ",", Quote: '"', MaxRecordBytes: 4 << 20})
		var got []string
		for batch := range batches {
			got = append(got, fmt.Sprintf("%.9s %t", batch.text, batch.isTruncated))
		}
		want := []string{"1,x\n false", "2,\"y\nz\"\n false", "3,\"a line true", "4,x\n false", "5,\"never  true", "6,x\n false"}
		if !slices.Equal(got, want) || *err != nil {
			t.Errorf("got %q and %v, want %q", got, *err, want)
		}
	})
}

// Ctrl-C stops the program that writes to the pipe, and can reach that program first.
func TestBatchRecords_SignalRightAfterEndOfPipeIsAnInterruption(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, interrupt := context.WithCancel(t.Context())
		batches, err := startBatching(ctx, strings.NewReader("half"), textreader.Dialect{})
		synctest.Wait()
		interrupt()

		if lines, ok := <-batches; ok || !errors.Is(*err, context.Canceled) {
			t.Errorf("got %q and %v", lines.text, *err)
		}
		time.Sleep(endOfInputDelay) // lets the reader's goroutine end
	})
}
