//go:build linux && cgo

package sequences

import (
	"cmp"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/apache/arrow-go/v18/parquet/file"
	"pgregory.net/rapid"

	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// lake is the name of the folder that contains a sequence's output folder. The tests watch this parent, because a
// commit also changes files next to the output folder.
const lake = "the lake"

// folder is a destination on disk or in a bucket.
type folder struct {
	lab      *lab
	location string
	commit   int // the number of operations in a commit
	files    func() map[string]string
	put      func(name, content string)
}

func folders(l *lab) func(*rapid.T, string) destination {
	l.wire.watchesFiles = true
	l.startPython()
	return func(_ *rapid.T, name string) destination { return l.onDisk(name) }
}

func (l *lab) onDisk(name string) *folder {
	path := filepath.Join(l.root, name, lake, "out")
	must.Do(os.Mkdir(filepath.Dir(path), 0o755))
	return &folder{
		lab: l, location: lake + "/out/", commit: 16,
		files: func() map[string]string { return filesBelow(path) },
		put:   func(name, content string) { writeFile(filepath.Join(path, name), content) },
	}
}

func buckets(l *lab) func(*rapid.T, string) destination {
	l.startPython()
	b := l.startWiredBucket()
	return func(_ *rapid.T, name string) destination { return l.inBucket(b, name) }
}

// startWiredBucket starts a bucket in which each write, copy or deletion counts as an operation for the tripwire,
// which may kill the job at that point.
func (l *lab) startWiredBucket() *storetest.Bucket {
	b := l.startBucket()
	changes := storetest.Is(storetest.Write, storetest.Copy, storetest.Delete)
	b.Hook(func(r storetest.Request) storetest.Fault {
		return storetest.Fault{Drop: changes(r) && !l.wire.allows()}
	})
	return b
}

func (l *lab) startBucket() *storetest.Bucket {
	b := storetest.NewBucket(l.t, "s3")
	l.env, l.workerFlags = append(l.env, b.Env()...), append(l.workerFlags, "--data-root", b.URL(""))
	return b
}

func (l *lab) inBucket(b *storetest.Bucket, name string) *folder {
	prefix := name + "/out/"
	files := func() map[string]string {
		found := map[string]string{}
		for _, key := range b.Keys(prefix) {
			if !isStaged(key) {
				found[strings.TrimPrefix(key, prefix)] = b.Get(key)
			}
		}
		return found
	}
	return &folder{lab: l, location: b.URL(prefix), commit: 12, files: files, put: func(name, content string) { b.Put(prefix+name, content) }}
}

// dataFile matches the names of the data files that another tool's glob would find, even inside hidden folders.
var dataFile = regexp.MustCompile(`\.(parquet|arrow|csv|json|txt)[ls]?(\.gz|\.zst)?$`)

// isStaged reports whether a file is private to a job, and invisible to other tools. Such a file may vanish at any
// time.
func isStaged(name string) bool {
	return strings.Contains(name, "_millrace") && !dataFile.MatchString(name)
}

// filesBelow returns the contents of a folder's files by their relative paths. The folder may be missing.
func filesBelow(dir string) map[string]string {
	files := map[string]string{}
	must.Do(fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() && !isStaged(name) {
			files[name] = string(must.Get(os.ReadFile(filepath.Join(dir, name))))
		}
		return nil
	}))
	return files
}

func (f *folder) output() string              { return f.location }
func (f *folder) empty() model                { return model{} }
func (f *folder) operations() int             { return f.commit }
func (f *folder) snapshot() map[string]string { return f.files() }

// read lets DuckDB read a copy of the files.
func (f *folder) read() (rows []seenRow, found layout, err error) {
	dir := f.lab.newFolder()
	defer os.RemoveAll(dir)
	var paths []string
	var extension string
	for name, content := range f.files() {
		if !dataFile.MatchString(name) {
			continue
		}
		l := layoutOf(name, content)
		l.compression = cmp.Or(l.compression, found.compression)
		found.compression = cmp.Or(found.compression, l.compression)
		if len(paths) > 0 && (l != found || dataFile.FindString(name) != extension) {
			return nil, found, fmt.Errorf("%s is %+v, but other files are %+v and end in %s", name, l, found, extension)
		}
		found, extension, paths = l, dataFile.FindString(name), append(paths, filepath.Join(dir, name))
		writeFile(filepath.Join(dir, name), content)
	}
	if len(paths) > 0 {
		rows, err = f.lab.tool("read", paths, found.format)
	}
	return rows, found, err
}

// layoutOf returns the format, compression and partitioning of a data file. A Parquet file without rows has no
// compression.
func layoutOf(name, content string) layout {
	var keys []string
	for part := range strings.SplitSeq(filepath.Dir(name), "/") {
		if key, _, found := strings.Cut(part, "="); found {
			keys = append(keys, key)
		}
	}
	l := layout{format: strings.Join(dataFile.FindStringSubmatch(name)[1:], ""), partitionBy: strings.Join(keys, ",")}
	if l.format == "parquet" {
		if footer := must.Get(file.NewParquetReader(strings.NewReader(content))).MetaData(); footer.NumRows > 0 {
			l.compression = strings.ToLower(must.Get(footer.RowGroup(0).ColumnChunk(0)).Compression().String())
		}
	}
	return l
}

func (f *folder) writeWith(t *rapid.T, w *write) string {
	tools := []string{"duckdb", "spark"}
	switch w.format {
	case "parquet":
		tools = append(tools, "pyarrow")
	case "arrow":
		tools = []string{"pyarrow"}
	}
	extension := "." + w.format
	for name := range f.files() {
		extension = cmp.Or(dataFile.FindString(name), extension)
	}
	tool, dir := pick(t, tools...), f.lab.newFolder()
	defer os.RemoveAll(dir)
	keys := strings.FieldsFunc(w.partitionBy, func(r rune) bool { return r == ',' })
	must.Get(f.lab.tool("write_"+tool, w.standalone(), dir, w.name+extension, w.format, cmp.Or(w.compression, "snappy"), keys))
	for name, content := range filesBelow(dir) {
		f.put(name, content)
	}
	return tool
}
