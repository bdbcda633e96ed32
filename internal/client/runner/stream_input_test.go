package runner

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
)

// startBatching runs batchLines in the background. The error is valid once the channel is closed.
func startBatching(ctx context.Context, from io.Reader) (<-chan []byte, *error) {
	batches, err := make(chan []byte), new(error)
	go func() {
		defer close(batches)
		*err = batchLines(ctx, from, batches)
	}()
	return batches, err
}

func TestBatchLines_SendsWholeLinesThatFitAnAppend(t *testing.T) {
	longest := strings.Repeat("x", api.MaxAppendBytes-1)
	many := strings.Repeat("a line\n", api.MaxAppendBytes/2)
	for name, c := range map[string]struct {
		input, want string
		end         error
		wantErr     string
	}{
		"empty":            {"", "", io.EOF, ""},
		"no last newline":  {"a\nb", "a\nb\n", io.EOF, ""},
		"many lines":       {many, many, io.EOF, ""},
		"the longest line": {"a\n" + longest, "a\n" + longest + "\n", io.EOF, ""},
		"a line too long":  {"a\n" + longest + "x\nb\n", "a\n", io.EOF, "a line is longer"},
		"only CRs":         {"a\rb\r", "", io.EOF, "carriage returns"},
		"CRs in last line": {"a\nb\rc", "a\nb\rc\n", io.EOF, ""},
		"a read error":     {"a\nhalf", "a\n", errors.New("the disk is gone"), "the disk is gone"},
	} {
		synctest.Test(t, func(t *testing.T) {
			batches, err := startBatching(t.Context(), io.MultiReader(strings.NewReader(c.input), iotest.ErrReader(c.end)))
			var got []byte
			for lines := range batches {
				if len(lines) > api.MaxAppendBytes || lines[len(lines)-1] != '\n' {
					t.Errorf("%s: a batch of %d bytes ends in %q", name, len(lines), lines[len(lines)-1])
				}
				got = append(got, lines...)
			}
			if string(got) != c.want || (*err != nil) != (c.wantErr != "") || *err != nil && !strings.Contains((*err).Error(), c.wantErr) {
				t.Errorf("%s: got %d bytes and %v, want %d bytes and %q", name, len(got), *err, len(c.want), c.wantErr)
			}
			time.Sleep(endOfInputDelay) // lets the reader's goroutine end
		})
	}
}

// Ctrl-C stops the program that writes to the pipe, and can reach that program first.
func TestBatchLines_SignalRightAfterEndOfPipeIsAnInterruption(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, interrupt := context.WithCancel(t.Context())
		batches, err := startBatching(ctx, strings.NewReader("half"))
		synctest.Wait()
		interrupt()

		if lines, ok := <-batches; ok || !errors.Is(*err, context.Canceled) {
			t.Errorf("got %q and %v", lines, *err)
		}
		time.Sleep(endOfInputDelay) // lets the reader's goroutine end
	})
}
