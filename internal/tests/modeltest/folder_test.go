//go:build linux && cgo

package modeltest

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

// outputParentDir is the name of the folder that contains a sequence's output folder. The tests watch this parent,
// because a commit also changes files next to the output folder.
const outputParentDir = "the lake"

// folderDestination is a destination on disk or in a bucket.
type folderDestination struct {
	env                 *testEnvironment
	location            string
	operationsPerCommit int // the number of operations in a commit
	readFiles           func() map[string]string
	putFile             func(name, content string)
}

func setUpDiskFolders(env *testEnvironment) func(*rapid.T, string) destination {
	env.tripwire.watchesFiles = true
	env.startPython()
	return func(_ *rapid.T, name string) destination { return env.newDiskFolder(name) }
}

func (e *testEnvironment) newDiskFolder(name string) *folderDestination {
	path := filepath.Join(e.rootDir, name, outputParentDir, "out")
	must.Do(os.Mkdir(filepath.Dir(path), 0o755))
	return &folderDestination{
		env: e, location: outputParentDir + "/out/", operationsPerCommit: 16,
		readFiles: func() map[string]string { return readFileTree(path) },
		putFile:   func(name, content string) { writeFile(filepath.Join(path, name), content) },
	}
}

func setUpBucketFolders(env *testEnvironment) func(*rapid.T, string) destination {
	env.startPython()
	b := env.startBucketWithTripwire()
	return func(_ *rapid.T, name string) destination { return env.newBucketFolder(b, name) }
}

// startBucketWithTripwire starts a bucket in which each write, copy or deletion counts as an operation for the
// tripwire, which may kill the job at that point.
func (e *testEnvironment) startBucketWithTripwire() *storetest.Bucket {
	b := e.startBucket()
	changes := storetest.MatchOps(storetest.OpWrite, storetest.OpCopy, storetest.OpDelete)
	b.SetFaultHook(func(r storetest.Request) storetest.Fault {
		return storetest.Fault{DropRequest: changes(r) && !e.tripwire.admitOperation()}
	})
	return b
}

func (e *testEnvironment) startBucket() *storetest.Bucket {
	b := storetest.NewBucket(e.t, "s3")
	e.envVars, e.workerFlags = append(e.envVars, b.Env()...), append(e.workerFlags, "--data-root", b.URL(""))
	return b
}

func (e *testEnvironment) newBucketFolder(b *storetest.Bucket, name string) *folderDestination {
	prefix := name + "/out/"
	files := func() map[string]string {
		found := map[string]string{}
		for _, key := range b.Keys(prefix) {
			if !isStagingFile(key) {
				found[strings.TrimPrefix(key, prefix)] = b.Get(key)
			}
		}
		return found
	}
	return &folderDestination{
		env: e, location: b.URL(prefix), operationsPerCommit: 14, readFiles: files,
		putFile: func(name, content string) { b.Put(prefix+name, content) },
	}
}

// dataFilePattern matches the names of the data files that another tool's glob would find, even inside hidden folders.
var dataFilePattern = regexp.MustCompile(`\.(parquet|arrow|csv|json|txt)[ls]?(\.gz|\.zst)?$`)

// isStagingFile reports whether a file is private to a job, and invisible to other tools. Such a file may vanish at any
// time.
func isStagingFile(name string) bool {
	return strings.Contains(name, "_millrace") && !dataFilePattern.MatchString(name)
}

// readFileTree returns the contents of a folder's files by their relative paths. The folder may be missing.
func readFileTree(dir string) map[string]string {
	files := map[string]string{}
	must.Do(fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() && !isStagingFile(name) {
			files[name] = string(must.Get(os.ReadFile(filepath.Join(dir, name))))
		}
		return nil
	}))
	return files
}

func (f *folderDestination) outputLocation() string       { return f.location }
func (f *folderDestination) emptyModel() destinationModel { return destinationModel{} }
func (f *folderDestination) maxWriteOperations() int      { return f.operationsPerCommit }
func (f *folderDestination) snapshot() map[string]string  { return f.readFiles() }

// readRows reads a copy of the files with DuckDB. It fails if the files differ in format, compression or partitioning.
func (f *folderDestination) readRows() (rows []observedRow, found fileLayout, err error) {
	dir := f.env.newFolder()
	defer os.RemoveAll(dir)
	var paths []string
	var extension string

	for name, content := range f.readFiles() {
		if !dataFilePattern.MatchString(name) {
			continue
		}
		l := inferFileLayout(name, content)

		// An empty Parquet file has no compression, so it matches any.
		l.compression = cmp.Or(l.compression, found.compression)
		found.compression = cmp.Or(found.compression, l.compression)
		if len(paths) > 0 && (l != found || dataFilePattern.FindString(name) != extension) {
			return nil, found, fmt.Errorf("%s is %+v, but other files are %+v and end in %s", name, l, found, extension)
		}
		found, extension, paths = l, dataFilePattern.FindString(name), append(paths, filepath.Join(dir, name))
		writeFile(filepath.Join(dir, name), content)
	}

	if len(paths) > 0 {
		rows, err = f.env.callPythonTool("read", paths, found.format)
	}
	return rows, found, err
}

// inferFileLayout returns the format, compression and partitioning of a data file. A Parquet file without rows has no
// compression.
func inferFileLayout(name, content string) fileLayout {
	var keys []string
	for part := range strings.SplitSeq(filepath.Dir(name), "/") {
		if key, _, found := strings.Cut(part, "="); found {
			keys = append(keys, key)
		}
	}

	l := fileLayout{format: strings.Join(dataFilePattern.FindStringSubmatch(name)[1:], ""), partitionBy: strings.Join(keys, ",")}
	if l.format == "parquet" {
		if footer := must.Get(file.NewParquetReader(strings.NewReader(content))).MetaData(); footer.NumRows > 0 {
			l.compression = strings.ToLower(must.Get(footer.RowGroup(0).ColumnChunk(0)).Compression().String())
		}
	}
	return l
}

// writeWithOtherTool adds a write's rows in the manner of DuckDB, Spark or pyarrow, with the extension of the folder's
// existing files.
func (f *folderDestination) writeWithOtherTool(t *rapid.T, w *writeJob) string {
	tools := []string{"duckdb", "spark"}
	switch w.format {
	case "parquet":
		tools = append(tools, "pyarrow")
	case "arrow":
		tools = []string{"pyarrow"}
	}

	extension := "." + w.format
	for name := range f.readFiles() {
		extension = cmp.Or(dataFilePattern.FindString(name), extension)
	}

	tool, dir := pickRandom(t, tools...), f.env.newFolder()
	defer os.RemoveAll(dir)
	keys := strings.FieldsFunc(w.partitionBy, func(r rune) bool { return r == ',' })
	must.Get(f.env.callPythonTool("write_"+tool, w.queryWithInlineInput(), dir, w.fileStem+extension, w.format,
		cmp.Or(w.compression, "snappy"), keys))
	for name, content := range readFileTree(dir) {
		f.putFile(name, content)
	}
	return tool
}
