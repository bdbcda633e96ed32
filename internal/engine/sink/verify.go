package sink

import (
	"io/fs"
	"path/filepath"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
)

// verify checks a commit list, which another worker may have made. The list may touch
// only the output folder, and may remove other files only if the job overwrites.
func (f *Folder) verify(list *pb.CommitList) error {
	for i, file := range list.GetFiles() {
		if staged := file.GetAside(); !isBelow(staged) || staged != filepath.Base(staged) {
			return f.forged(staged)
		}
		name := file.GetName()
		numbered := filepath.Base(name) == f.partName(i, len(list.GetFiles())) && f.isPartition(filepath.Dir(name))
		if !isBelow(name) || checkName(name, "") != nil || f.pattern == "" && !numbered {
			return f.forged(name)
		}
	}
	for _, raw := range list.GetRemove() {
		name := string(raw)
		own := name == SuccessMark || strings.HasPrefix(name, f.hidden()+".")
		if !isBelow(name) || !own && !f.overwrite || f.crossesLink(name) {
			return f.forged(name)
		}
	}
	return nil
}

// isBelow reports whether a name is a clean path inside a folder.
func isBelow(name string) bool {
	return name != "." && filepath.IsLocal(name) && name == filepath.Clean(name)
}

// crossesLink reports whether a folder on the way to a name is a symbolic link.
func (f *Folder) crossesLink(name string) bool {
	for dir := filepath.Dir(name); dir != "."; dir = filepath.Dir(dir) {
		if info, err := f.roots.Lstat(filepath.Join(f.path, dir)); err == nil && info.Mode()&fs.ModeSymlink != 0 {
			return true
		}
	}
	return false
}

func (f *Folder) forged(name string) error {
	return processor.Fatal("the commit to %s may not touch %q: tell the operator, because a worker may be compromised", f.path, name)
}
