//go:build unix

package e2e

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"
	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
)

func gzipped(t *testing.T, text string) string {
	t.Helper()
	var b bytes.Buffer
	z := gzip.NewWriter(&b)
	if _, err := io.WriteString(z, text); err != nil {
		t.Fatal(err)
	}
	if err := z.Close(); err != nil {
		t.Fatal(err)
	}
	return b.String()
}

func zstdCompressed(t *testing.T, text string) string {
	t.Helper()
	z, err := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithEncoderCRC(true))
	if err != nil {
		t.Fatal(err)
	}
	return string(z.EncodeAll([]byte(text), nil))
}

// convertFile converts a file to the format that the new name's extension implies.
func (w *testEnv) convertFile(from, to string) {
	w.Helper()
	format := to[strings.LastIndexByte(to, '.')+1:]
	out, err := os.Create(w.path(to))
	if err != nil {
		w.Fatal(err)
	}
	defer out.Close()
	cmd := w.command("run", "-q", "--sql", "SELECT * FROM input", "--output-format", format, from)
	cmd.Stdout = out
	w.wantSuccess(w.runCommand(cmd), "")
}

// parseSummary decodes the summary that a run with --json has printed. If the result takes standard output, the summary
// is the last line of standard error.
func (w *testEnv) parseSummary(printed string) *pb.Summary {
	w.Helper()
	summary := &pb.Summary{}
	start := strings.LastIndex(printed, "\n{") + 1
	if err := protojson.Unmarshal([]byte(printed[start:]), summary); err != nil {
		w.Fatalf("%v: %.4000s", err, printed)
	}
	return summary
}

// lastEvent decodes the last line of a file that --events has written.
func (w *testEnv) lastEvent(name string) *pb.Event {
	w.Helper()
	event, text := &pb.Event{}, w.read(name)
	if err := protojson.Unmarshal([]byte(text[strings.LastIndex(text, "\n{")+1:]), event); err != nil {
		w.Fatalf("%v: %.4000s", err, text)
	}
	return event
}

// readAndTriggerAt reads its input to the end, and returns the text. It calls the function act once, at the first line that
// contains the words.
func (w *testEnv) readAndTriggerAt(in io.Reader, words string, act func()) string {
	w.Helper()
	var all strings.Builder
	acted := false
	for r := bufio.NewReader(in); ; {
		line, err := r.ReadString('\n')
		all.WriteString(line)
		if !acted && strings.Contains(line, words) {
			acted = true
			act()
		}
		if err != nil {
			if !errors.Is(err, io.EOF) && !errors.Is(err, os.ErrClosed) {
				w.Error(err)
			}
			break
		}
	}
	if !acted {
		w.Errorf("%q was never said in:\n%s", words, all.String())
	}
	return all.String()
}
