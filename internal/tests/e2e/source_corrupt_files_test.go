//go:build unix

package e2e

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/corpus"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// corruption is a way to break a file.
type corruption struct {
	name  string
	apply func(data string) string
}

var (
	truncatedToHalf   = corruption{"cut off", func(d string) string { return d[:len(d)/2] }}
	truncatedToHeader = corruption{"only its start", func(d string) string { return d[:7] }}
	flippedMiddle     = corruption{"damaged", func(d string) string {
		b := []byte(d)
		for i := range 200 {
			b[len(b)/2+i] ^= 0x5a
		}
		return string(b)
	}}
	flippedEnd = corruption{"a wrong end", func(d string) string {
		b := []byte(d)
		for i := range 12 {
			b[len(b)-1-i] ^= 0xff
		}
		return string(b)
	}}
	wrongFormat = corruption{"something else", func(string) string { return "k,v\nthis is no such file at all\n" }}
)

// incompressibleCSV returns n rows of CSV that compress badly.
func incompressibleCSV(n int) string {
	var b strings.Builder
	b.WriteString("k,v\n")
	for i, x := 0, uint64(1); i < n; i++ {
		x ^= x << 13
		x ^= x >> 7
		x ^= x << 17
		fmt.Fprintf(&b, "k%x,%d\n", x, i)
	}
	return b.String()
}

// A damaged compressed file is an error. It is never treated as a shorter file.
func TestSource_CorruptCompressedFileFailsJob(t *testing.T) {
	t.Parallel()
	longtest.Skip(t)
	text := incompressibleCSV(60_000)
	for ending, compress := range map[string]func(*testing.T, string) string{".gz": gzipped, ".zst": zstdCompressed, ".bz2": bzipped} {
		packed := ""
		for _, damage := range []corruption{truncatedToHalf, truncatedToHeader, flippedMiddle, flippedEnd, wrongFormat} {
			t.Run(damage.name+" "+ending, func(t *testing.T) {
				if packed == "" {
					packed = compress(t, text)
				}
				w := newParallelEnv(t, map[string]string{"good.csv": "k,v\nx,1\n", "bad.csv" + ending: damage.apply(packed)})
				name := map[string]string{".gz": "gzip", ".zst": "zstd", ".bz2": "bzip2"}[ending]
				said := []string{w.path("bad.csv" + ending), name, "bytes of content"}
				w.wantFailure(w.run("run", "--command", "wc -l", "--output", "out", "good.csv", "bad.csv"+ending), said...)
				if hasSQL {
					w.wantFailure(w.run("run", "--sql", "SELECT count(*) FROM (SELECT k, v FROM input)", "--output", "out", "good.csv", "bad.csv"+ending), said...)
				}
				if left := w.listFolder("out"); len(left) > 0 {
					t.Errorf("left in the output: %v", left)
				}
			})
		}
	}
}

// bzipped compresses text with the program bzip2, because Go has no bzip2 compressor.
func bzipped(t *testing.T, text string) string {
	t.Helper()
	path, err := exec.LookPath("bzip2")
	if err != nil {
		t.Skip("SKIPPED: no program bzip2 to make a file with")
	}
	cmd := exec.Command(path, "-c")
	cmd.Stdin = strings.NewReader(text)
	out, err := cmd.Output()
	if err != nil {
		t.Fatal(err)
	}
	return string(out)
}

func TestSource_CorruptParquetOrArrowFailsJob(t *testing.T) {
	needSQL(t)
	source := newParallelEnv(t, map[string]string{"rows.csv": incompressibleCSV(20_000)})
	for _, format := range []string{"parquet", "arrow"} {
		source.convertFile("rows.csv", "good."+format)
		good := source.read("good." + format)
		for _, damage := range []corruption{truncatedToHalf, truncatedToHeader, flippedEnd, wrongFormat, flippedMiddle} {
			t.Run(damage.name+" "+format, func(t *testing.T) {
				if format == "arrow" && damage.name == flippedEnd.name {
					t.Skip("a stream of Arrow may end with any of two marks, or none")
				}
				bad := "bad." + format
				w := newParallelEnv(t, map[string]string{"good." + format: good, bad: damage.apply(good)})
				if format == "arrow" && damage.name == flippedMiddle.name {
					w.write(bad, brokenOffsets(t, good))
				}
				for _, args := range [][]string{
					{"--sql", "SELECT max(k), max(v) FROM input"}, {"--sql", "SELECT * FROM input"}, {"--command", "wc -l"},
				} {
					w.wantFailure(w.run(append(append([]string{"run", "--output", "out"}, args...), "good."+format, bad)...), bad)
				}
				if left := w.listFolder("out"); len(left) > 0 {
					t.Errorf("left in the output: %v", left)
				}
			})
		}
	}
}

// brokenOffsets corrupts the offsets of a string column.
func brokenOffsets(t *testing.T, data string) string {
	t.Helper()
	const first = "\x00\x00\x00\x00\x09\x00\x00\x00" // the offsets of the first string, k40822041
	at := strings.Index(data, first)
	if at < 0 {
		t.Fatal("no offsets where they are expected")
	}
	return data[:at+4] + "\xff\xff\xff\x7f" + data[at+8:]
}

func TestSource_EmptyParquetOrArrowFailsJob(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.parquet": "", "a.arrow": ""})
	w.wantFailure(w.run("run", "--command", "cat", "a.parquet"), "a.parquet: is empty, so it is not a valid Parquet file")
	w.wantFailure(w.run("run", "--command", "cat", "a.arrow"), "a.arrow: is empty, so it is not a valid Arrow file")
}

// Queries and commands can both read Parquet files that other programs wrote.
func TestSource_ReadsThirdPartyParquet(t *testing.T) {
	t.Parallel()
	needSQL(t)
	folder := corpus.Path(t, "parquet")
	for file, rows := range map[string]int{
		"alltypes_dictionary": 2, "alltypes_plain": 8, "alltypes_plain.snappy": 2, "byte_stream_split.zstd": 300,
		"delta_binary_packed": 200, "delta_encoding_optional_column": 100, "int32_with_null_pages": 1000,
		"list_columns": 3, "nested_structs.rust": 1,
	} {
		t.Run(file, func(t *testing.T) {
			w := newParallelEnv(t, nil)
			path := filepath.Join(folder, file+".parquet")
			w.wantSuccess(w.run("run", "-q", "--sql", "SELECT count(*) AS n FROM (SELECT * FROM input)", path), fmt.Sprintf("n\n%d\n", rows))
			w.wantSuccess(w.run("run", "-q", "--command", "sh -c 'tail -n +2 | wc -l'", "--command-format", "csv", path), fmt.Sprintf("%d\n", rows))
		})
	}
}
