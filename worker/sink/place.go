package sink

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"path/filepath"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
)

// Place does what is listed: it moves the files in place, marks success, and removes
// what lies aside. It may be done again after it stopped at any point, and at the same
// time as by somebody else.
func (f *Folder) Place(ctx context.Context, list *pb.CommitList) error {
	if err := f.verify(list); err != nil {
		return err
	}
	aside, err := f.find()
	if err == nil {
		err = f.follow(ctx, aside, list)
	}
	if err != nil && !f.said(f.path, list) { // else another one was faster
		if len(list.GetRemove()) > 0 {
			err = fmt.Errorf("%w; the folder's previous files are still in it, or in %s once the job has ended", err, f.hidden()+beforeSuffix)
		}
		return err
	}
	if err := errors.Join(f.close(), f.Discard()); err != nil { // it harms nobody, and goes with the job
		slog.Warn("temporary files of a finished job remain in its output folder", "job", f.job, "error", err)
	}
	return nil
}

// follow does what is listed, but for the last. What is not where it was is where it is
// to be, by an earlier try or by a twin.
func (f *Folder) follow(ctx context.Context, aside string, list *pb.CommitList) error {
	if err := f.clear(ctx, aside, list); err != nil {
		return fmt.Errorf("clear the output folder: %w", err)
	}
	fresh := filepath.Join(aside, freshName)
	to := f.path
	if _, err := f.roots.Lstat(fresh); err == nil && f.appears(aside) {
		to = fresh
	}
	if err := f.arrange(ctx, aside, to, list); err != nil {
		return fmt.Errorf("put the output files in place: %w", err)
	}
	if err := f.mark(ctx, aside, to, list); err != nil {
		return err
	}
	if to == fresh {
		if err := f.checkAbsent(); err != nil {
			return err
		}
		if err := errors.Join(f.roots.Rename(fresh, f.path), f.sync(filepath.Dir(aside))); err != nil {
			return fmt.Errorf("move the output folder into place: %w", err)
		}
	}
	return nil
}

// close ends the commit once all files are in their places.
func (f *Folder) close() error {
	inside, beside := f.asides()
	return errors.Join(missingIsNil(f.roots.Rename(inside, inside+closedSuffix)), missingIsNil(f.roots.Rename(beside, beside+closedSuffix)))
}

// clear takes away what was in the folder. With its end nobody can take any more away:
// not what is put there now.
func (f *Folder) clear(ctx context.Context, aside string, list *pb.CommitList) error {
	removed := filepath.Join(aside, removedName)
	for i, name := range list.GetRemove() {
		err := f.roots.Rename(filepath.Join(f.path, string(name)), filepath.Join(removed, removedAs(i, string(name))))
		if err = errors.Join(missingIsNil(err), ctx.Err()); err != nil {
			return err
		}
	}
	return missingIsNil(f.roots.Rename(removed, removed+closedSuffix))
}

// removedAs is the name of what was in the folder while it lies aside: not its path, as no
// folder may be made there.
func removedAs(i int, name string) string {
	flat := strings.ReplaceAll(name, "/", "-")
	const fits = 200 // bytes, of the 255 that a name may have
	return strconv.Itoa(i) + "-" + flat[max(len(flat)-fits, 0):]
}

func missingIsNil(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// arrange puts the files in their places, and the folders around them.
func (f *Folder) arrange(ctx context.Context, aside, to string, list *pb.CommitList) error {
	made := map[string]bool{".": true}
	for _, file := range list.GetFiles() {
		if !made[filepath.Dir(file.GetName())] && f.crossesLink(file.GetName()) { // an honest list has removed the link
			return f.forged(file.GetName())
		}
		if err := f.around(file.GetName(), aside, to, made); err != nil {
			return err
		}
		err := f.roots.Rename(filepath.Join(aside, file.GetAside()), filepath.Join(to, file.GetName()))
		if err = errors.Join(missingIsNil(err), ctx.Err()); err != nil {
			return err
		}
	}
	return nil
}

// around makes the folders around a file that were not made yet: aside, and then moved,
// so that nobody who wakes up late makes any.
func (f *Folder) around(name, aside, to string, made map[string]bool) error {
	folder := filepath.Dir(name)
	if made[folder] {
		return nil
	}
	made[folder] = true
	if err := f.around(folder, aside, to, made); err != nil {
		return err
	}
	empty := filepath.Join(aside, "folder-"+strconv.Itoa(len(made)))
	err := f.roots.Mkdir(empty)
	if err == nil || errors.Is(err, fs.ErrExist) {
		err = f.roots.Rename(empty, filepath.Join(to, folder))
	}
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	return missingIsNil(err)
}

// mark marks success, once every file is in its place.
func (f *Folder) mark(ctx context.Context, aside, to string, list *pb.CommitList) error {
	if f.said(to, list) {
		return nil
	}
	if err := f.checkPlaced(ctx, to, list); err != nil {
		return err
	}
	path := filepath.Join(aside, SuccessMark+rand.Text())
	file, err := f.roots.Create(path)
	if err == nil {
		_, err = file.Write(f.success(list))
		err = errors.Join(err, file.Sync(), file.Close())
	}
	if err == nil {
		err = f.roots.Rename(path, filepath.Join(to, SuccessMark))
	}
	if err = errors.Join(err, f.sync(to)); err != nil {
		return fmt.Errorf("mark the output as complete: %w", err)
	}
	return nil
}

// checkPlaced sees that every file is in its place, and its name on the disk.
func (f *Folder) checkPlaced(ctx context.Context, to string, list *pb.CommitList) error {
	folders := map[string]bool{}
	for _, file := range list.GetFiles() {
		path := filepath.Join(to, file.GetName())
		if info, err := f.roots.Stat(path); err != nil || info.Size() != file.GetBytes() {
			return processor.InputGone("the output file %s that worker %s wrote is gone from %s", file.GetName(), file.GetWorker(), f.path)
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		folders[filepath.Dir(path)] = true
	}
	for folder := range folders {
		if err := f.sync(folder); err != nil {
			return err
		}
	}
	return nil
}

// sync sees the names in a folder onto the disk.
func (f *Folder) sync(folder string) error {
	dir, err := f.roots.Open(folder)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// success is what the mark of success says: no two jobs' are alike.
func (f *Folder) success(list *pb.CommitList) []byte {
	said := struct {
		Job   string   `json:"job"`
		Files []string `json:"files"`
	}{f.job, make([]string, len(list.GetFiles()))}
	for i, file := range list.GetFiles() {
		said.Files[i] = file.GetName()
	}
	text, err := json.MarshalIndent(said, "", " ")
	if err != nil {
		panic(err) // it is strings alone
	}
	return append(text, '\n')
}

// said says whether success is marked in a folder, and of this job.
func (f *Folder) said(folder string, list *pb.CommitList) bool {
	text, err := f.roots.ReadFile(filepath.Join(folder, SuccessMark))
	return err == nil && string(text) == string(f.success(list))
}
