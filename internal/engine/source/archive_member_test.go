package source

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"fmt"
	"hash/crc32"
	"io"
	"path/filepath"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// mebibytes returns a compressed text of n lines, each of 1 MiB.
func mebibytes(extension string, n int) string {
	return string(bytes.Repeat(compressions[extension](strings.Repeat("a", 1<<20-1)+"\n"), n))
}

func isBomb(err error) bool {
	return class(err) == pb.OutcomeClass_OUTCOME_CLASS_FATAL && strings.Contains(err.Error(), "zip bomb") && !strings.Contains(err.Error(), "corrupt")
}

func TestCompressedMemberIsHeldToItsArchivesLimit(t *testing.T) {
	const limit = leastUnpackLimit >> 20
	for _, c := range []struct {
		entry, file string
		skipped     int64
		refused     bool
	}{
		{entry: "n.zip/", file: zipOf(nil, "b.txt.gz", mebibytes(".gz", 400)), refused: true},
		{entry: "n.tar/", file: tarOf(nil, "named.txt", mebibytes(".zst", limit+1)), refused: true},
		{entry: "skipped.tgz/", file: gzipped(tarOf(nil, "b.txt.zst", mebibytes(".zst", limit+1))), skipped: 2 << 20, refused: true},
		{entry: "full.zip/", file: zipOf(nil, "b.txt.zst", mebibytes(".zst", limit))},
		{entry: "large.tar/b.txt.zst", file: tarOf(nil, "b.txt.zst", mebibytes(".zst", limit+1), "c", strings.Repeat("c", 1<<20))},
		{entry: "b.txt.zst", file: mebibytes(".zst", limit+1)},
	} {
		dir := t.TempDir()
		name, _, _ := strings.Cut(c.entry, "/")
		write(t, filepath.Join(dir, name), c.file)
		src := &pb.Source{Folder: dir, Files: []string{c.entry}}
		fragments, sniffed := planned(t, src)
		if c.skipped > 0 {
			fragments[0].Section = &workpb.Section{Skipped: c.skipped}
		}
		text, err := readerOf(src, sniffed).Parts(wholes(fragments))[0].Open(t.Context())
		must.Do(err)
		n, err := io.Copy(io.Discard, text)
		if c.refused && (!isBomb(err) || n > leastUnpackLimit) || !c.refused && err != nil {
			t.Errorf("%s: got %d bytes, %v", c.entry, n, err)
		}
		if _, err := text.Read(make([]byte, 1)); c.refused && !isBomb(err) {
			t.Errorf("%s: a read after the refusal gives %v", c.entry, err)
		}
		text.Close()
	}
}

// A shard's own limit is higher than that of the archive around it, because the shard is larger.
func TestShardInAnArchiveIsHeldToTheOuterLimit(t *testing.T) {
	const size = 300
	header := tarOf(func(h *tar.Header) { h.Size, h.Format = size<<20, tar.FormatGNU }, "a.bin", "")
	shard := gzipped(header) + mebibytes(".gz", size) + gzipped(tarOf(nil)) + strings.Repeat("\x00", 1<<20)
	path := write(t, filepath.Join(t.TempDir(), "n.zip"), zipOf(nil, "s.tar.gz", shard))
	if _, _, err := plan(t, &pb.Source{Files: []string{path + "/"}, Format: pb.Format_FORMAT_WEBDATASET}); !isBomb(err) {
		t.Errorf("got %v", err)
	}
}

func TestChecksumOfAStoredMemberThatIsReadByRanges(t *testing.T) {
	values := "[" + strings.Repeat("1,", 200) + "1]"
	for name, content := range map[string]string{
		"a.parquet": parquetWith(t, nil, arrow.PrimitiveTypes.Int64, values), "a.arrow": numbers(t, false, 1000, 1000),
	} {
		for _, damage := range []uint32{0, 1} {
			archive := zipOf(func(h *zip.FileHeader) { h.CRC32 = crc32.ChecksumIEEE([]byte(content)) ^ damage }, name, content)
			_, _, err := plan(t, files(write(t, filepath.Join(t.TempDir(), "a.zip"), archive)+"/"))
			if damage == 0 && err != nil || damage != 0 && !strings.Contains(fmt.Sprint(err), "wrong checksum") {
				t.Errorf("%s, damage %d: got %v", name, damage, err)
			}
		}
	}
}
