package source

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// buildTar builds a tar file from alternating names and contents. The function change may edit each header. The
// modification times include a fraction of a second. This gives each member an extended header, as in tar files
// that Python writes.
func buildTar(change func(*tar.Header), members ...string) string {
	var packed bytes.Buffer
	w := tar.NewWriter(&packed)
	for i := 0; i < len(members); i += 2 {
		h := &tar.Header{Name: members[i], Size: int64(len(members[i+1])), ModTime: time.Unix(1, 5), Format: tar.FormatPAX}
		if change != nil {
			change(h)
		}
		must.Do(w.WriteHeader(h))
		_, _ = io.WriteString(w, members[i+1]) // ignore the error: a changed header may give a different size
	}
	_ = w.Close()
	return packed.String()
}

// buildZip is like buildTar, but builds a zip file. If change is set, the contents are stored as given, without being
// compressed.
func buildZip(change func(*zip.FileHeader), members ...string) string {
	var packed bytes.Buffer
	w := zip.NewWriter(&packed)
	for i := 0; i < len(members); i += 2 {
		h, create := &zip.FileHeader{Name: members[i], Method: zip.Deflate}, w.CreateHeader
		if size := uint64(len(members[i+1])); change != nil {
			h.Method, h.CompressedSize64, h.UncompressedSize64, create = zip.Store, size, size, w.CreateRaw
			change(h)
		}
		to, err := create(h)
		must.Do(err)
		_, err = io.WriteString(to, members[i+1])
		must.Do(err)
	}
	must.Do(w.Close())
	return packed.String()
}

func gzipped(text string) string { return string(compressorByExtension[".gz"](text)) }

// readMembers writes an archive to disk, and returns the names and contents of the members that match the source
// path entry.
func readMembers(t testing.TB, entry, archive string) (string, error) {
	dir := t.TempDir()
	name, _, _ := strings.Cut(entry, "/")
	writeFile(t, filepath.Join(dir, name), archive)
	fragments, err := List(t.Context(), &pb.Source{Folder: dir, Files: []string{entry}}, Options{})
	var all []string
	for _, f := range fragments {
		if !fs.ValidPath(f.GetName()) {
			t.Errorf("a member is named %q", f.GetName())
		}
		content, err := readContentFrom(t, f, 0)
		if err != nil {
			return "", err
		}
		all = append(all, strings.TrimPrefix(f.GetName(), name+"/")+"="+content)
	}
	return strings.Join(all, " "), err
}

func readContentFrom(t testing.TB, f *workpb.Fragment, from int64) (string, error) {
	file, err := openIfUnchanged(t.Context(), f, Options{})
	if err != nil {
		return "", err
	}
	defer file.Close()
	content, err := io.ReadAll(io.NewSectionReader(file, from, f.GetSizeBytes()))
	return string(content), err
}

func TestArchive_MatchesMembersLikeFiles(t *testing.T) {
	members := []string{"./b.csv", "B", "a.csv", "A", "d/c.csv", "C", "d/[e].txt", "", "_h.csv", "H", "d/._c.csv", "mac", "__MACOSX/a.csv", "mac"}
	for name, archive := range map[string]string{"x.zip": buildZip(nil, members...), "x.tar": buildTar(nil, members...), "x.TGZ": gzipped(buildTar(nil, members...))} {
		for inside, want := range map[string]string{
			"": "a.csv=A b.csv=B d/[e].txt= d/c.csv=C", "*.csv": "a.csv=A b.csv=B", "**/c.*": "d/c.csv=C", "d": "d/[e].txt= d/c.csv=C",
			"d/[e].txt": "d/[e].txt=", "_h.csv": "_h.csv=H", "{a,d/c}.csv": "a.csv=A d/c.csv=C",
		} {
			if got, err := readMembers(t, name+"/"+inside, archive); got != want || err != nil {
				t.Errorf("%s/%s: got %q, %v, want %q", name, inside, got, err, want)
			}
		}
	}
	if got, err := readMembers(t, "x.zip/d/*", buildZip(nil, "d\\\x81.csv", "W")); got != "d/ü.csv=W" {
		t.Errorf("a name from Windows gives %q, %v", got, err)
	}
}

func TestArchive_AllowsFolderWithArchiveExtension(t *testing.T) {
	dir := t.TempDir()
	writeFile(t, dir+"/a.zip/1.csv", "1")
	writeFile(t, dir+"/a.zip/in.tar", buildTar(nil, "2.csv", "2"))
	writeFile(t, dir+"/b.zip", buildZip(nil, "3.csv", "3"))
	for entries, want := range map[string]string{
		"a.zip/": "a.zip/1.csv a.zip/in.tar", "*.zip/*.csv": "a.zip/1.csv b.zip/3.csv", "a.zip/in.tar/*": "a.zip/in.tar/2.csv",
		"b.zip/* b.zip/*.csv b.zip": "b.zip/3.csv b.zip", "b.zip/3.csv b.zip/3.csv": "b.zip/3.csv b.zip/3.csv",
	} {
		src := &pb.Source{Folder: dir, Files: strings.Fields(entries)}
		fragments, err := List(t.Context(), src, Options{})
		must.Do(err)
		scope, err := NewPathScope(src)
		must.Do(err)
		var names []string
		for _, f := range fragments {
			if names = append(names, f.GetName()); !scope.Contains(ContainingFile(f).GetPath()) || scope.Contains(dir+"/c.tar") {
				t.Errorf("%s: the scope is wrong about %s or c.tar", entries, f.GetName())
			}
		}
		if got := strings.Join(names, " "); got != want {
			t.Errorf("%s: got %s, want %s", entries, got, want)
		}
	}
}

// duplicateZipEntry adds a second entry for a zip file's only member to the table of contents. The member's name must
// be one letter.
func duplicateZipEntry(archive string) string {
	const nameOffset = 46
	entry, end := strings.Index(archive, "PK\x01\x02"), strings.Index(archive, "PK\x05\x06")
	second, last := []byte(archive[entry:end]), []byte(archive[end:])
	second[nameOffset]++
	last[8], last[10], last[12] = 2, 2, 2*last[12] // double both entry counts and the table's size
	return archive[:end] + string(second) + string(last)
}

func TestArchive_ReadsSelfExtractingZip(t *testing.T) {
	if got, err := readMembers(t, "x.zip/", "#!/bin/sh\n"+buildZip(nil, "a", "A")); got != "a=A" {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestArchive_IgnoresZeroPaddingAfterZip(t *testing.T) {
	if _, err := readMembers(t, "x.zip/", buildZip(nil, "a", "A")+strings.Repeat("\x00", 5000)); err != nil {
		t.Error(err)
	}
}

func TestArchive_RejectsUnsafeOrCorruptFiles(t *testing.T) {
	link := func(kind byte) func(*tar.Header) {
		return func(h *tar.Header) { h.Typeflag, h.Linkname, h.Size = kind, "/etc", 0 }
	}
	good, inner := buildTar(nil, "a", "A"), buildZip(nil, "a", "A")
	outer := buildZip(func(*zip.FileHeader) {}, "in.zip", inner, "b", "B")
	for _, c := range []struct{ entry, archive, want string }{
		{"x.zip/a", buildZip(nil, "a", "A", "../b", "B"), `"../b" leads out`},
		{"x.tar/", buildTar(nil, "/etc/passwd", "B"), "leads out"},
		{"x.zip/", buildZip(nil, `a\..\..\b`, "B"), "leads out"},
		{"x.tar/", buildTar(link(tar.TypeSymlink), "a", ""), "is a link"},
		{"x.tar/a/*.csv", buildTar(link(tar.TypeSymlink), "a", ""), "is a link"},
		{"x.tar/", buildTar(link(tar.TypeLink), "a", ""), "is a link"},
		{"x.tar/", buildTar(link(tar.TypeFifo), "a", ""), "neither a file"},
		{"x.zip/", buildZip(func(h *zip.FileHeader) { h.SetMode(fs.ModeSymlink) }, "a", "/etc"), "is a link"},
		{"x.zip/", buildZip(func(h *zip.FileHeader) { h.Flags |= 1 }, "a", "A"), "encrypted"},
		{"x.zip/", buildZip(func(h *zip.FileHeader) { h.Method = 9 }, "a", "A"), "Deflate64"},
		{"x.zip/", buildZip(func(h *zip.FileHeader) { h.CRC32 = 1 }, "a", "A"), "wrong checksum"},
		{"x.zip/", buildZip(func(h *zip.FileHeader) { h.UncompressedSize64 = 200 << 20 }, "a", "A", "b", "B"), "zip bomb"},
		{"x.zip/", buildZip(func(h *zip.FileHeader) { h.UncompressedSize64, h.CRC32 = 0, 1 }, "a", "A"), "wrong size"},
		{"x.zip/", duplicateZipEntry(inner), "overlap"},
		{"x.zip/", buildZip(nil, "b", strings.Repeat("B", 99)) + inner, "joined by cat"},
		{"x.zip/", buildZip(nil, "a", "A") + buildZip(nil, "b", "B"), "joined by cat"},
		{"x.zip/", inner + inner[:len(inner)-30], "data after the archive's end"},
		{"x.tar/", buildTar(nil, strings.Repeat("n", maxMemberNameBytes+1), "A"), "above the limit"},
		{"x.zip/", outer[:strings.Index(outer, inner)+len(inner)+9], "cut off"},
		{"x.tgz/", gzipped(buildTar(func(h *tar.Header) { h.Size = 1 << 40 }, "a", "A")), "zip bomb"},
		{"x.tar/", buildTar(nil, "a", "A", "./a", "B"), "two members"},
		{"x.tar/", good + good, "joined by cat"},
		{"x.tar/", buildTar(nil, "\xff", "A"), "not UTF-8"},
		{"x.tar/", strings.Repeat("text\n", 200), "not a tar file"},
		{"x.tar/*.csv", good, `such as "a"`},
		{"x.zip/t/", buildZip(nil, "t/_delta_log/0.json", "{}", "t/a.parquet", "PAR1"), "log of a table"},
	} {
		if _, err := readMembers(t, c.entry, c.archive); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %q", c.entry, err, c.want)
		}
	}
}

// A truncated archive must be refused. Package tar alone would accept a file that is cut between two blocks.
func TestArchive_RejectsTruncatedFiles(t *testing.T) {
	members := []string{"a", "A", "zeros", strings.Repeat("\x00", 1024), "b", "B"}
	plain := buildTar(nil, members...)
	for name, c := range map[string]struct {
		archive string
		step    int
	}{"x.tar": {plain[:len(plain)-512], 256}, "x.tgz": {gzipped(plain), 13}, "x.zip": {buildZip(nil, members...), 29}} {
		for size := len(c.archive) - c.step; size >= 0; size -= c.step {
			if got, err := readMembers(t, name+"/", c.archive[:size]); failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_FATAL {
				t.Errorf("%d bytes of %s give %.20q, %v", size, name, got, err)
			}
		}
	}
}

func TestArchive_AllowsRandomAccessUntilChanged(t *testing.T) {
	text := strings.Repeat("0123456789", 20_000)
	for name, archive := range map[string]string{"x.zip": buildZip(nil, "a", "A", "b", text), "x.tgz": gzipped(buildTar(nil, "a", "A", "b", text))} {
		path := writeFile(t, filepath.Join(t.TempDir(), name), archive)
		fragments, err := List(t.Context(), fileSource(path+"/b"), Options{})
		must.Do(err)
		for _, from := range []int{150_003, 0, 7} {
			if got, err := readContentFrom(t, fragments[0], int64(from)); got != text[from:] || err != nil {
				t.Errorf("%s from %d: got %d bytes, %v", name, from, len(got), err)
			}
		}
		writeFile(t, path, archive+" ")
		if _, err := readContentFrom(t, fragments[0], 7); failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING {
			t.Errorf("%s has changed, and gives %v", name, err)
		}
	}
}

// byteCountingArchive counts the bytes that are read from a file.
type byteCountingArchive struct {
	nopCloserFile
	bytes *atomic.Int64
}

func (c byteCountingArchive) ReadAt(p []byte, at int64) (int, error) {
	n, err := c.File.ReadAt(p, at)
	c.bytes.Add(int64(n))
	return n, err
}

func TestUnpackCache_DecompressesTarOnce(t *testing.T) {
	var members []string
	for i := range 200 {
		members = append(members, fmt.Sprint(i), fmt.Sprint("member ", i))
	}
	archive := gzipped(buildTar(nil, members...))
	path := writeFile(t, filepath.Join(t.TempDir(), "x.tar.gz"), archive)
	fragments, err := List(t.Context(), fileSource(path+"/"), Options{})
	must.Do(err)
	file, err := os.Open(path)
	must.Do(err)
	defer file.Close()
	counted := byteCountingArchive{nopCloserFile{file}, new(atomic.Int64)}
	read := func(f *workpb.Fragment, limit int64) (string, error) {
		m, err := openMember(t.Context(), f, Options{preopenedFile: counted, MaxTempCopyBytes: limit})
		must.Do(err)
		defer m.Close()
		content, err := io.ReadAll(newSectionReader(m, f.GetSizeBytes()))
		return string(content), err
	}
	if _, err := read(fragments[0], 1000); err == nil || !strings.Contains(err.Error(), "--temp-bytes") {
		t.Errorf("a copy beyond the limit gives %v", err)
	}
	must.Do(Options{Threads: 4}.runInParallel(t.Context(), len(fragments), func(i int) error {
		got, err := read(fragments[i], 0)
		if want := "member " + filepath.Base(fragments[i].GetPath()); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
		return err
	}))
	if got := counted.bytes.Load(); got > int64(len(archive)) {
		t.Errorf("%d bytes were read of %d", got, len(archive))
	}
}

func TestUnpackCache_LimitsIdleCopies(t *testing.T) {
	for i := range maxIdleUnpackedCopies + 9 {
		retainCacheEntry(unpackedCopyKey{path: fmt.Sprint(t.Name(), i)}).release()
	}
	unpackedCopyCache.lock.Lock()
	defer unpackedCopyCache.lock.Unlock()
	if len(unpackedCopyCache.idle) > maxIdleUnpackedCopies+1 {
		t.Errorf("%d copies are kept", len(unpackedCopyCache.idle))
	}
}

// readShard returns the samples of a shard as JSON.
func readShard(t testing.TB, src *pb.Source, shard string) (string, error) {
	src.Format, src.Files = pb.Format_FORMAT_WEBDATASET, []string{writeFile(t, filepath.Join(t.TempDir(), "x.tar"), shard)}
	fragments, sniffed, err := listAndSniff(t, src)
	if err != nil {
		return "", err
	}
	var rows []string
	for batch, err := range newTestReader(src, sniffed).Parts(wholeFileSplits(fragments))[0].Records(t.Context()) {
		if err != nil {
			return "", err
		}
		for row := range int(batch.NumRows()) {
			rows = append(rows, string(format.FormatRowAsJSON(batch, row)))
		}
	}
	return strings.Join(rows, " "), nil
}

func TestWebDataset_GroupsAndValidatesSamples(t *testing.T) {
	var late []string
	for i := range 10 {
		late = append(late, fmt.Sprint(i, ".bin"), strings.Repeat("x", sampledShardBytes/7))
	}
	late = append(late, "z.txt", "rare")
	for _, c := range []struct {
		src     *pb.Source
		members []string
		want    string // the end of the samples, or a part of the error
	}{
		{&pb.Source{}, []string{"./v1.0/_a.cls", "7\n", "v1.0/._a.cls", "mac", "v1.0/_a.en.TXT", "x", "__meta__/a", "", "b.json", "[1]"},
			`{"__key__":"v1.0/_a","cls":7,"en.txt":"x","json":null} {"__key__":"b","cls":null,"en.txt":null,"json":[1]}`},
		{&pb.Source{}, late, "add --union-by-name"},
		{&pb.Source{UnionByName: true}, late, `{"__key__":"z","bin":null,"txt":"rare"}`},
		{&pb.Source{}, []string{"a.x", "", "b.x", "", "a.y", ""}, "--sort=name"},
		{&pb.Source{}, []string{"a.x", "", "a.X", ""}, "twice"},
		{&pb.Source{}, []string{"README", ""}, "no sample"},
		{&pb.Source{}, []string{"a.cls", "cat"}, "not an integer"},
		{&pb.Source{}, []string{"a.json", "{"}, "not JSON"},
		{&pb.Source{MaxRecordBytes: new(int64(3))}, []string{"a.x", "12", "a.y", "34"}, "--max-record"},
	} {
		got, err := readShard(t, c.src, buildTar(nil, c.members...))
		if !strings.HasSuffix(got, c.want) && !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%q: got %.300s, %v, want %s", c.members[0], got, err, c.want)
		}
	}
}

// FuzzArchives checks that reading arbitrary bytes as an archive gives either members with safe names, or an error
// that blames the archive.
func FuzzArchives(f *testing.F) {
	members := []string{"a.txt", "one\n", "a.cls", "1", "d/b.json", "{}"}
	for _, seed := range []string{buildTar(nil, members...), gzipped(buildTar(nil, members...)), buildZip(nil, members...), buildZip(func(*zip.FileHeader) {}, members...)} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, archive string) {
		_, ofZip := readMembers(t, "x.zip/", archive)
		_, ofTar := readMembers(t, "x.tar/", archive)
		_, ofShard := readShard(t, &pb.Source{MaxRecordBytes: new(int64(1 << 20))}, archive)
		for _, err := range []error{ofZip, ofTar, ofShard} {
			if _, isProblem := err.(*InputError); err != nil && !isProblem && failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_FATAL {
				t.Errorf("got %T %v", err, err)
			}
			if strings.Contains(fmt.Sprint(err), "runtime error") {
				t.Error(err)
			}
		}
	})
}
