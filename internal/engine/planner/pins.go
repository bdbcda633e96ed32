package planner

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
)

// pins holds open the files that DuckDB reads during planning. That instance may read any
// path, and a job could replace its file with a link or a pipe after the check. So DuckDB
// gets a link, in a private folder, to a descriptor that the data roots opened.
type pins struct {
	temp     string // the parent of folder
	folder   string // empty until the first file
	files    []*os.File
	standIns []string // pairs of a path and the URL that it stands for
}

// add returns the path by which DuckDB reads a file. It ends with the file's own path,
// which messages show.
func (p *pins) add(r *roots.Roots, path string) (string, error) {
	if strings.Contains(path, `\`) && strings.ContainsAny(path, "*?[") { // DuckDB's patterns take \ for /
		return "", processor.Fatal("SQL can't read %s, whose path has both a backslash and one of * ? [: rename it", path)
	}
	if r.Plain() || runtime.GOOS != "linux" {
		return path, nil
	}
	file, err := r.Open(path)
	if err != nil {
		return "", processor.InputGone("%v", err)
	}
	p.files = append(p.files, file)
	if info, err := file.Stat(); err != nil || info.IsDir() {
		return "", processor.Fatal("%s is not a regular file", path)
	}
	if err := p.makeFolder(); err != nil {
		return "", err
	}
	link := filepath.Join(p.folder, path)
	if err := os.MkdirAll(filepath.Dir(link), 0o700); err != nil {
		return "", err
	}
	if err := os.Symlink(fmt.Sprintf("/proc/self/fd/%d", file.Fd()), link); err != nil && !errors.Is(err, fs.ErrExist) {
		return "", err
	}
	return link, nil
}

// addStandIn returns the path of a new file, which DuckDB reads in place of an object.
func (p *pins) addStandIn(url string, content []byte) (string, error) {
	if err := p.makeFolder(); err != nil {
		return "", err
	}
	file, err := os.CreateTemp(p.folder, "*.parquet")
	if err != nil {
		return "", err
	}
	p.standIns = append(p.standIns, file.Name(), url)
	_, err = file.Write(content)
	return file.Name(), errors.Join(err, file.Close())
}

func (p *pins) makeFolder() (err error) {
	if p.folder == "" {
		p.folder, err = os.MkdirTemp(p.temp, "plan-")
	}
	return err
}

// restorePaths makes a failure name the user's files in place of the links.
func (p *pins) restorePaths(err error) error {
	return reword(err, strings.NewReplacer(append(p.standIns, p.folder, "")...).Replace)
}

func (p *pins) close() {
	_ = os.RemoveAll(p.folder) // the worker's temporary folder is removed later anyway
	for _, file := range p.files {
		file.Close()
	}
}
