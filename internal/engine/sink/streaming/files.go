package streaming

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
)

// Files writes one file into a folder for each Commit. The file is staged in a hidden folder,
// committed by a note, and then moved into place. Every access goes through the data roots.
type Files struct {
	Roots  *roots.Roots
	To     *pb.FileSink
	Format pb.Format
	// Job identifies the writer.
	Job string

	scratch string // the folder for this writer's unfinished files
	last    int    // the number of the last committed file
	file    string // its name
}

// note commits a file. Mark and Base are the two parts of the file's mark.
type note struct {
	File string
	Mark json.RawMessage
	Base json.RawMessage `json:",omitempty"`
}

// maxNoteBytes limits what is read of a note, which other jobs' programs could have replaced.
const maxNoteBytes = 256 << 20

// hidden returns a path in the job's hidden folder, which stays for a job that replaces it.
func (f *Files) hidden(name string) string {
	return filepath.Join(f.To.GetFolder(), "_progress-"+f.Job, name)
}

func (f *Files) notePath(n int) string { return f.hidden(fmt.Sprintf("notes/%08d", n)) }

// Begin fences earlier writers by removing their scratch folders, through which they write
// every file. Then it moves the last committed file into place.
func (f *Files) Begin(ctx context.Context) ([]byte, error) {
	all, own := f.hidden(".aside"), rand.Text()
	f.scratch = filepath.Join(all, own)
	if err := f.Roots.MkdirAll(f.scratch); err != nil {
		return nil, processor.Unable("%v", err)
	}
	writers, err := f.Roots.ReadDir(all)
	for _, writer := range writers {
		if writer.Name() != own {
			err = cmp.Or(err, f.Roots.RemoveAll(filepath.Join(all, writer.Name())))
		}
	}
	if err = cmp.Or(err, f.sync(f.To.GetFolder())); err != nil {
		return nil, err
	}
	mark, err := f.Last(ctx)
	if err != nil || f.last == 0 {
		return nil, err
	}
	return mark, f.place(f.file)
}

// Last returns the mark of the last committed file.
func (f *Files) Last(context.Context) ([]byte, error) {
	if err := f.Roots.MkdirAll(f.hidden("notes")); err != nil {
		return nil, processor.Unable("%v", err)
	}
	notes, err := f.Roots.ReadDir(f.hidden("notes"))
	for _, entry := range notes {
		if n, err := strconv.Atoi(entry.Name()); err == nil {
			f.last = max(f.last, n)
		}
	}
	if err != nil || f.last == 0 {
		return nil, err
	}
	from, err := f.Roots.Open(f.notePath(f.last))
	if err != nil {
		return nil, err
	}
	defer from.Close()
	var last note
	if err := json.NewDecoder(io.LimitReader(from, maxNoteBytes)).Decode(&last); err != nil {
		return nil, fmt.Errorf("read %s: %w", f.notePath(f.last), err)
	}
	if len(last.Mark) == 0 || !f.isPart(last.File, f.last) { // the mark has its own checksum
		return nil, fmt.Errorf("%s is damaged: it lacks its mark or its file's name", f.notePath(f.last))
	}
	f.file = last.File
	return JoinMark(last.Mark, last.Base), nil
}

// stem returns the name of file n, without its extension.
func (f *Files) stem(n int) string { return fmt.Sprintf("part-%s-%08d", f.Job, n) }

// isPart reports whether a name is that of file n, in any format.
func (f *Files) isPart(name string, n int) bool {
	extension, ok := strings.CutPrefix(name, f.stem(n))
	return ok && (extension == "" || slices.Contains(slices.Collect(maps.Values(extensions)), extension))
}

// place moves the last committed file to where readers see it. It was staged without its extension, so that
// a pattern such as out/**/*.parquet finds no uncommitted file.
func (f *Files) place(name string) error {
	err := f.Roots.Rename(f.hidden(f.stem(f.last)), filepath.Join(f.To.GetFolder(), name))
	if errors.Is(err, os.ErrNotExist) {
		return nil // it was moved before
	}
	return err
}

// Commit writes a file.
func (f *Files) Commit(_ context.Context, r *Results, mark []byte) error {
	n := f.last + 1
	name := f.stem(n) + extensions[f.Format]
	content := bytes.NewBuffer(r.Text) // results are text or records
	if err := encode(content, f.Format, true, r.Records...); err != nil {
		return err
	}
	head, base := SplitMark(mark)
	text, err := json.Marshal(note{name, head, base})
	if err == nil {
		err = f.write(f.hidden(f.stem(n)), content)
	}
	if err == nil {
		err = f.write(f.notePath(n), bytes.NewReader(text))
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	f.last = n
	return cmp.Or(f.place(name), f.Roots.RemoveAll(f.notePath(n-1)))
}

// write makes a file atomically and durably. It fails once another writer has begun.
func (f *Files) write(path string, content io.Reader) error {
	temp := filepath.Join(f.scratch, rand.Text())
	file, err := f.Roots.Create(temp)
	if err != nil {
		return err
	}
	_, err = io.Copy(file, content)
	if err = cmp.Or(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	return cmp.Or(f.Roots.Rename(temp, path), f.sync(filepath.Dir(path)))
}

// sync makes a folder's entries durable.
func (f *Files) sync(path string) error {
	folder, err := f.Roots.Open(path)
	if err != nil {
		return err
	}
	return cmp.Or(folder.Sync(), folder.Close())
}

var extensions = map[pb.Format]string{
	pb.Format_FORMAT_CSV: ".csv", pb.Format_FORMAT_JSON: ".json", pb.Format_FORMAT_PARQUET: ".parquet", pb.Format_FORMAT_ARROW: ".arrow",
}

// Close removes the scratch folder.
func (f *Files) Close() error {
	if f.scratch != "" {
		f.Roots.RemoveAll(f.scratch) //nolint:errcheck // the next writer removes it
	}
	return nil
}
