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

// compressedMiBLines returns a compressed text of n lines, each of 1 MiB.
func compressedMiBLines(extension string, n int) string {
	return string(bytes.Repeat(compressorByExtension[extension](strings.Repeat("a", 1<<20-1)+"\n"), n))
}

func isZipBombError(err error) bool {
	return failureClass(err) == pb.OutcomeClass_OUTCOME_CLASS_FATAL && strings.Contains(err.Error(), "zip bomb") && !strings.Contains(err.Error(), "corrupt")
}

// A member of an archive may itself be compressed. Its decompressed size counts towards the archive's limit, because
// a zip bomb could otherwise hide behind the second layer of compression.
func TestZipBomb_LimitAppliesToCompressedMember(t *testing.T) {
	const mebibyte = 1 << 20
	const limitMiB = minUnpackLimitBytes / mebibyte // the limit for a small archive
	atLimit, overLimit := compressedMiBLines(".zst", limitMiB), compressedMiBLines(".zst", limitMiB+1)
	for _, c := range []struct {
		name         string
		input        string // the path that the job reads: a file's name, followed by a path inside it if it is an archive
		content      string // the content of that file
		skippedBytes int64  // the decompressed bytes that an earlier run has already read
		wantRefused  bool
	}{
		{
			name:  "a gzip member far over the limit is refused",
			input: "n.zip/", content: buildZip(nil, "b.txt.gz", compressedMiBLines(".gz", 400)), wantRefused: true,
		},
		{
			name:  "a member is refused even if its name hides the compression",
			input: "n.tar/", content: buildTar(nil, "named.txt", overLimit), wantRefused: true,
		},
		{
			name:  "skipped bytes count towards the limit",
			input: "skipped.tgz/", content: gzipped(buildTar(nil, "b.txt.zst", overLimit)), skippedBytes: 2 * mebibyte, wantRefused: true,
		},
		{
			name:  "a member exactly at the limit is read",
			input: "full.zip/", content: buildZip(nil, "b.txt.zst", atLimit),
		},
		{
			name:  "a larger archive has a higher limit",
			input: "large.tar/b.txt.zst", content: buildTar(nil, "b.txt.zst", overLimit, "c", strings.Repeat("c", mebibyte)),
		},
		{
			name:  "a file outside an archive has no limit",
			input: "b.txt.zst", content: overLimit,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			file, _, _ := strings.Cut(c.input, "/")
			writeFile(t, filepath.Join(dir, file), c.content)
			src := &pb.Source{Folder: dir, Files: []string{c.input}}
			fragments, sniffed := mustListAndSniff(t, src)
			if c.skippedBytes > 0 {
				fragments[0].Section = &workpb.Section{Skipped: c.skippedBytes}
			}
			text, err := newTestReader(src, sniffed).Parts(wholeFileSplits(fragments))[0].OpenText(t.Context())
			must.Do(err)
			defer text.Close()

			n, err := io.Copy(io.Discard, text)
			_, nextErr := text.Read(make([]byte, 1))
			if !c.wantRefused {
				if err != nil {
					t.Errorf("reading failed after %d bytes with %v, want the whole content because it exceeds no limit", n, err)
				}
				return
			}
			if !isZipBombError(err) {
				t.Errorf("reading ended after %d bytes with the error %v, want a refusal as a zip bomb", n, err)
			}
			if n > minUnpackLimitBytes {
				t.Errorf("read %d bytes, want at most the archive's limit of %d", n, minUnpackLimitBytes)
			}
			if !isZipBombError(nextErr) {
				t.Errorf("another read returned the error %v, want the refusal again so that the content doesn't look complete", nextErr)
			}
		})
	}
}

// A shard's own limit is higher than that of the archive around it, because the shard is larger.
func TestZipBomb_OuterLimitAppliesToNestedShard(t *testing.T) {
	const size = 300
	header := buildTar(func(h *tar.Header) { h.Size, h.Format = size<<20, tar.FormatGNU }, "a.bin", "")
	shard := gzipped(header) + compressedMiBLines(".gz", size) + gzipped(buildTar(nil)) + strings.Repeat("\x00", 1<<20)
	path := writeFile(t, filepath.Join(t.TempDir(), "n.zip"), buildZip(nil, "s.tar.gz", shard))
	if _, _, err := listAndSniff(t, &pb.Source{Files: []string{path + "/"}, Format: pb.Format_FORMAT_WEBDATASET}); !isZipBombError(err) {
		t.Errorf("got %v", err)
	}
}

func TestArchive_VerifiesChecksumOfRangeReadMember(t *testing.T) {
	values := "[" + strings.Repeat("1,", 200) + "1]"
	for name, content := range map[string]string{
		"a.parquet": buildParquet(t, nil, arrow.PrimitiveTypes.Int64, values), "a.arrow": arrowFileOfNumbers(t, false, 1000, 1000),
	} {
		for _, damage := range []uint32{0, 1} {
			archive := buildZip(func(h *zip.FileHeader) { h.CRC32 = crc32.ChecksumIEEE([]byte(content)) ^ damage }, name, content)
			_, _, err := listAndSniff(t, fileSource(writeFile(t, filepath.Join(t.TempDir(), "a.zip"), archive)+"/"))
			if damage == 0 && err != nil || damage != 0 && !strings.Contains(fmt.Sprint(err), "wrong checksum") {
				t.Errorf("%s, damage %d: got %v", name, damage, err)
			}
		}
	}
}
