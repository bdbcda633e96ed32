package embedded

import (
	"context"
	"fmt"
	"io/fs"
	"strings"

	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/output"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Saved is the coordinator's state, from which a later cluster continues a job.
type Saved = coordinator.Saved

// Remains are the data that a stopped cluster leaves for a later one.
type Remains struct {
	Saved Saved
	// Objects are in Store until Config.Folder is removed.
	Objects []*workpb.Output
	Store   store.Store
}

// Save is Close for a cluster whose job is to be continued. With keepFiles, its uncommitted output files stay.
func (c *Cluster) Save(keepFiles bool) (Remains, error) {
	c.saving.Store(keepFiles)
	if err := c.Close(); err != nil {
		return Remains{}, err
	}
	saved, objects, err := c.coordinator.Save()
	return Remains{saved, objects, c.store}, err
}

// copyObjects copies the objects of jobs into a store.
func copyObjects(to store.Store, from fs.FS) error {
	return fs.WalkDir(from, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() || !strings.HasPrefix(name, output.Root) {
			return err
		}
		file, err := from.Open(name)
		if err == nil {
			defer file.Close()
			err = to.Create(context.Background(), name, file)
		}
		if err != nil {
			return fmt.Errorf("read the saved batches: %w", err)
		}
		return nil
	})
}
