package shuffle

import (
	"context"
	"errors"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// Migration moves outputs from the worker's disk to the store. It has three causes: another worker can't reach this
// one (MigrateJobOutputsToStore), the disk is full (MigrateToFreeDisk), or the worker is leaving (Drain). Each of them
// first stops new outputs from being kept, and then calls moveToStore. A file is deleted only after its upload, so a
// reader that no longer finds it on the worker finds it in the store.

// MigrateJobOutputsToStore moves a job's outputs to the store, because another worker can't reach this worker. The
// job's later outputs go to the store too. New outputs of other jobs also go there for a while (see
// localOutputCooldown).
func (s *Server) MigrateJobOutputsToStore(ctx context.Context, jobID uint64) {
	s.mu.Lock()
	s.getOrCreateJob(jobID).outputsMovedToStore = true
	files := s.listCompleteFiles(jobID)
	// Start a cooldown only if this process has a part in the job. Otherwise the files were lost with the worker's
	// previous process, and this one may well be reachable.
	if len(files) > 0 || s.jobsServedAsPartner[jobID] {
		s.refuseNewOutputsUntil = time.Now().Add(localOutputCooldown)
	}
	s.mu.Unlock()

	s.moveToStore(ctx, files)
}

// MigrateToFreeDisk moves all outputs to the store, because the disk is full. For a while, new outputs go there too. It
// returns true if there were outputs and all of them were moved.
func (s *Server) MigrateToFreeDisk(ctx context.Context) bool {
	s.mu.Lock()
	files := s.listCompleteFiles(allJobs)
	if len(files) > 0 {
		s.refuseNewOutputsUntil = time.Now().Add(localOutputCooldown)
	}
	s.mu.Unlock()

	movedAll := s.moveToStore(ctx, files)
	return movedAll && len(files) > 0
}

// Drain moves all outputs to the store, and makes all later outputs go there too.
func (s *Server) Drain(ctx context.Context) {
	s.mu.Lock()
	s.draining = true
	files := s.listCompleteFiles(allJobs)
	var incoming []string // these can no longer be kept, and a frozen producer would never end them
	for object, f := range s.filesByObject {
		if f.isPartnerCopy && !f.isComplete {
			incoming = append(incoming, object)
		}
	}
	s.mu.Unlock()

	s.DropOutputs(incoming...)
	s.moveToStore(ctx, files)
}

// moveToStore uploads files to the store and deletes the local copies. It reports whether it has moved all of them.
// Each file is still served until its upload is complete. If the connection to the coordinator is given up, moveToStore
// abandons the remaining files, because each would take another minute to fail while their job waits.
func (s *Server) moveToStore(ctx context.Context, files []*outputFile) (movedAll bool) {
	ctx, abandon := context.WithCancel(ctx)
	defer abandon()

	var group errgroup.Group
	group.SetLimit(maxConcurrentUploads)
	for _, f := range files {
		group.Go(func() error {
			err := s.uploadIfMissing(ctx, f)
			if err == nil {
				s.DropOutputs(f.objectName)
				return nil
			}

			// The coordinator refuses a copy whose output it has not accepted yet. That copy must stay, unless this
			// worker is leaving, in which case the coordinator asks the producer for a repair.
			if f.isPartnerCopy && errors.Is(err, fs.ErrPermission) {
				if s.isDraining() {
					s.DropOutputs(f.objectName)
				}
				return err
			}

			if ctx.Err() == nil {
				s.config.Logger.Warn("an output can't be moved to the store", "object", f.objectName, "error", err)
			}
			if errors.Is(err, remote.ErrTransferAbandoned) {
				abandon()
			}
			return err
		})
	}
	return group.Wait() == nil
}

func (s *Server) isDraining() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.draining
}

// uploadIfMissing copies a file to the store, unless it is there already. It also succeeds if there is nothing to
// upload, because the file has been dropped or is damaged.
func (s *Server) uploadIfMissing(ctx context.Context, f *outputFile) error {
	f.uploadMu.Lock()
	defer f.uploadMu.Unlock()
	ctx, cancel := context.WithCancel(remote.WithLease(ctx, f.leaseForUpload))
	defer cancel()
	defer context.AfterFunc(f.lifetime, cancel)()

	_, err := store.ReadAll(ctx, s.config.Store, f.objectName, 0, 1) // read one byte, to see whether the object exists
	if errors.Is(err, store.ErrMissing) {
		err = s.uploadIfIntact(ctx, f)
	}
	wasDropped := f.lifetime.Err() != nil
	if errors.Is(err, store.ErrExists) || wasDropped {
		return nil
	}
	return err
}

// uploadIfIntact verifies a file's checksum and uploads the file. It drops a damaged file instead, because in the store
// it would take the place of the other worker's intact copy.
func (s *Server) uploadIfIntact(ctx context.Context, f *outputFile) error {
	disk, err := os.Open(f.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer disk.Close()

	sum := crc32.NewIEEE()
	if _, err := io.CopyN(sum, disk, f.sizeBytes); err != nil || sum.Sum32() != f.checksum {
		s.config.Logger.Warn("an output on this worker is damaged: check the disk of --temp-dir", "object", f.objectName)
		s.DropOutputs(f.objectName)
		return nil
	}
	return s.config.Store.Create(ctx, f.objectName, io.NewSectionReader(disk, 0, f.sizeBytes))
}
