package sources

import (
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

var fasta = TextFormat{Dialect: textreader.Dialect{RecordStartPattern: regexp.MustCompile("^>"), MaxRecordBytes: 20}}

func TestRecordSplitter_SplitsAtRecordBoundaries(t *testing.T) {
	csv := textreader.Dialect{Format: textreader.CSV, Delimiter: "||", Quote: '\'', Comment: '#', LinesEndInCR: true, SkipLines: 1, Header: true, MaxRecordBytes: 40}
	long := strings.Repeat("AC\n", 20)
	for _, c := range []struct {
		text    TextFormat
		input   string
		records []string
	}{
		{TextFormat{Dialect: csv}, "\ufeffit's\r# c\r'a\rb'||c\r1||'x\ry'\r#||'\r2||z", []string{"1||'x\ry'\r", "#||'\r", "2||z\r"}},
		{TextFormat{Dialect: csv}, "title\ra||b", nil},
		{fasta, ">a\nAC\nGT\n>b\n>c\nA>C\n", []string{">a\nAC\nGT\n", ">b\n", ">c\nA>C\n"}},
		{fasta, ">a\n>long\n" + long + ">b\nAC\n", []string{">a\n", ">b\nAC\n"}},
	} {
		cut := &recordSplitter{format: c.text, buffer: NewBuffer()}
		var got []string
		keep := func(records []byte, from int64) {
			if len(records) > 0 {
				got = append(got, string(records))
			}
			if !strings.HasPrefix(c.input[from:]+"\r", string(records)) {
				t.Errorf("%q is not at %d", records, from)
			}
		}
		for i := range len(c.input) {
			keep(cut.appendText([]byte{c.input[i]}))
		}
		if keep(cut.takeRemainder()); !slices.Equal(got, c.records) {
			t.Errorf("%q: got %q, want %q", c.input, got, c.records)
		}
	}
}

func TestRecordSplitter_MultilineRecordWaitsForTimeout(t *testing.T) {
	for name, open := range map[string]func(*testing.T) (Source, io.WriteCloser){
		"pipe": func(*testing.T) (Source, io.WriteCloser) {
			from, to := io.Pipe()
			return NewPipe(from), to
		},
		"file": func(t *testing.T) (Source, io.WriteCloser) {
			file, err := os.Create(filepath.Join(t.TempDir(), "log"))
			if err != nil {
				t.Fatal(err)
			}
			return &FileSource{Spec: &pb.Source{Files: []string{file.Name()}}}, file
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			source, writer := open(t)
			defer synctest.Wait() // let the pipe's reader see the end
			defer writer.Close()
			buffer := NewBuffer()
			go source.Run(t.Context(), fasta, nil, buffer)
			for _, step := range []struct {
				write string
				wait  time.Duration
				want  string
				rests bool // false while a record waits, so that its window stays open
			}{
				{">a\nAC\n", multilineRecordTimeout * 3 / 4, "", false},
				{"GT\n>b\nA", 2 * multilineRecordTimeout, ">a\nAC\nGT\n", true},
				{"C\n", multilineRecordTimeout / 2, "", false},
				{"", multilineRecordTimeout, ">b\nAC\n", true},
			} {
				if step.write != "" {
					io.WriteString(writer, step.write)
				}
				time.Sleep(step.wait)
				synctest.Wait()
				got := ""
				for _, piece := range buffer.Take(1<<20, time.Now(), nil) {
					got += string(piece.Text)
				}
				if got != step.want {
					t.Errorf("%s, after %q: got %q, want %q", name, step.write, got, step.want)
				}
				for _, since := range buffer.IdleSinceByFragment() {
					if rests := !since.IsZero(); rests != step.rests {
						t.Errorf("%s, after %q: the fragment rests: %v, want %v", name, step.write, rests, step.rests)
					}
				}
			}
		})
	}
}

// If the dead letter came any earlier, a restart from before the record would repeat it.
func TestRecordSplitter_HoldsDeadLetterUntilPositionPassesRecord(t *testing.T) {
	for _, size := range []int{1<<20 + 1, 3 << 20} {
		synctest.Test(t, func(t *testing.T) {
			f := followPattern(t, "big.txt")
			f.write("big.txt", 0, "a\n"+strings.Repeat("x", size)+"\n")
			wantLetters := func(want int) {
				t.Helper()
				if got := len(f.buffer.TakeSkipped(f.at)); got != want {
					t.Errorf("%d bytes: got %d dead letters at %v, want %d", size, got, f.at, want)
				}
			}
			time.Sleep(3 * listInterval)
			wantLetters(0)
			f.expectOnly("a")
			wantLetters(1)

			f.stop()
			f.write("big.txt", os.O_APPEND, "b\n")
			f = f.restart()
			f.expectOnly("b")
			wantLetters(0)
		})
	}
}
