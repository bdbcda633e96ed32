package toy

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/millrace/millrace/internal/engine/access/dataroots"
)

// row is one row of a table. A nil field is NULL.
type row struct {
	ID   *int64  `json:"id"`
	Name *string `json:"name"`
}

// tableContent is what a table's file holds. The rows and the committed offsets share the file, so that they change
// together.
type tableContent struct {
	// ID distinguishes the table from an earlier one at the same path.
	ID   string
	Rows []row
	// Offsets has the last committed offsets of each sender, and Owners has the only writer that may commit for that
	// sender.
	Offsets map[string][]byte
	Owners  map[string]string
}

// table is a table's file. It is only reached through the worker's data roots.
type table struct {
	dataRoots *dataroots.Roots
	path      string
}

// load reads the table. A missing table has a new, empty content, and the error fs.ErrNotExist.
func (t table) load() (*tableContent, error) {
	c := &tableContent{ID: rand.Text(), Offsets: map[string][]byte{}, Owners: map[string]string{}}
	text, err := t.dataRoots.ReadFile(t.path)
	if err != nil {
		return c, err
	}
	return c, json.Unmarshal(text, c)
}

// isSameFileAs reports whether a URL names this table, also by another path.
func (t table) isSameFileAs(url string) bool {
	if !strings.HasPrefix(url, "toy://") {
		return false
	}
	own, ownErr := t.dataRoots.Stat(t.path)
	other, otherErr := t.dataRoots.Stat(pathFromURL(url))
	return ownErr == nil && otherErr == nil && os.SameFile(own, other)
}

// update changes the table in one step, and creates it if it is missing. A lock on the folder keeps other writers out.
func (t table) update(change func(*tableContent) error) error {
	folder, err := t.dataRoots.Open(filepath.Dir(t.path))
	if err != nil {
		return err
	}
	defer folder.Close() // also unlocks
	if err := syscall.Flock(int(folder.Fd()), syscall.LOCK_EX); err != nil {
		return err
	}

	c, err := t.load()
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := change(c); err != nil {
		return err
	}
	if err := t.save(c); err != nil {
		return err
	}
	return folder.Sync()
}

// save replaces the file by a rename, so that readers need no lock.
func (t table) save(c *tableContent) error {
	tempPath := t.path + "." + rand.Text() // a fixed name could be another table's
	file, err := t.dataRoots.Create(tempPath)
	if err != nil {
		return err
	}
	defer t.dataRoots.Remove(tempPath) // for a failure; after the rename, the name is gone
	defer file.Close()
	if err := json.NewEncoder(file).Encode(c); err != nil {
		return err
	}

	if err := file.Sync(); err != nil {
		return err
	}
	return t.dataRoots.Rename(tempPath, t.path)
}
