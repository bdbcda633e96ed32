package shuffle

import (
	"bytes"
	"context"
	"errors"
	"hash/crc32"
	"io"
	"os"
	"sync"
	"time"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file manages the outputs on the worker's disk, both its own and the copies that it keeps as a partner:
//
//  1. createFile registers an incomplete file, which readers can't see yet.
//  2. The fileWriter appends to it, and reserves disk space for each chunk first.
//  3. commitFile marks the file as complete, after which openLocalRange serves it.
//  4. DropOutputs deletes it. This can happen at any time, so steps 2 and 3 check that the file is still registered.

// outputFile is an output on the worker's disk.
type outputFile struct {
	objectName     string
	leaseForUpload *workpb.LeaseProof // authorizes a later upload
	isPartnerCopy  bool               // another worker has produced the output
	path           string
	sizeBytes      int64
	isComplete     bool
	checksum       uint32 // the CRC-32 of the content, verified before an upload
	// lifetime ends when the file is dropped.
	lifetime    context.Context
	endLifetime context.CancelFunc
	uploadMu    sync.Mutex // serializes the uploads of this file
}

var errCannotKeepLocally = errors.New("the worker can't keep this output on its disk")

// fileWriter writes a new file, within the limit for the total size of all files.
type fileWriter struct {
	server   *Server
	file     *outputFile
	diskFile *os.File
}

// createFile adds an unfinished file, and opens the port for other workers if necessary. The caller must close the
// writer's disk file, and either commit or drop the output.
func (s *Server) createFile(f *outputFile) (*fileWriter, error) {
	defer s.config.OnLocalOutputsChanged()
	s.mu.Lock()
	defer s.mu.Unlock()

	jobID := jobdata.JobIDFromName(f.objectName)
	isDuplicate := s.filesByObject[f.objectName] != nil
	isUnwantedCopy := f.isPartnerCopy && !s.jobsServedAsPartner[jobID]
	refusesNewOutputs := s.draining || time.Now().Before(s.refuseNewOutputsUntil)
	if isDuplicate || isUnwantedCopy || refusesNewOutputs {
		return nil, errCannotKeepLocally
	}
	if job := s.getOrCreateJob(jobID); job.outputsMovedToStore {
		return nil, errCannotKeepLocally
	}

	s.ensurePortOpen()
	if s.port == nil {
		return nil, errCannotKeepLocally
	}
	disk, err := os.CreateTemp(s.config.OutputDir, "held-")
	if err != nil {
		s.closePortIfIdle()
		return nil, err
	}

	f.path = disk.Name()
	f.lifetime, f.endLifetime = context.WithCancel(context.Background())
	s.filesByObject[f.objectName] = f
	return &fileWriter{server: s, file: f, diskFile: disk}, nil
}

func (w *fileWriter) appendChunk(data []byte) error {
	if err := w.server.reserveDiskSpace(w.file, len(data)); err != nil {
		return err
	}
	w.file.checksum = crc32.Update(w.file.checksum, crc32.IEEETable, data)
	_, err := w.diskFile.Write(data)
	return err
}

// copyUntilDiskFull copies content to the file, and reports its growing size. If it runs out of disk space, it also
// returns a reader for the unwritten content.
func (w *fileWriter) copyUntilDiskFull(content io.Reader, onGrowth func(size int64)) (written int64, unwritten io.Reader, _ error) {
	buffer := make([]byte, jobdata.FlushThresholdBytes)
	for {
		n, readErr := content.Read(buffer)
		if readErr != nil && readErr != io.EOF {
			return written, nil, readErr
		}

		chunk := buffer[:n]
		if err := w.appendChunk(chunk); err != nil { // not a failure, because the caller can still use the store
			return written, io.MultiReader(bytes.NewReader(chunk), content), nil
		}
		written += int64(n)
		onGrowth(written)
		if readErr == io.EOF {
			return written, nil, nil
		}
	}
}

// reserveDiskSpace adds n bytes to a file's size, unless the file was dropped or all files together would exceed the
// limit.
func (s *Server) reserveDiskSpace(f *outputFile, n int) error {
	limit := min(s.config.MaxDiskBytes, s.config.FreeDiskBytes())
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.filesByObject[f.objectName] != f || s.totalFileBytes+int64(n) > limit {
		return errCannotKeepLocally
	}
	f.sizeBytes += int64(n)
	s.totalFileBytes += int64(n)
	return nil
}

// commitFile makes a finished file available to readers, unless it was dropped or a migration began while it was
// written.
func (s *Server) commitFile(f *outputFile) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.filesByObject[f.objectName] != f || s.draining {
		return errCannotKeepLocally
	}
	if job := s.getOrCreateJob(jobdata.JobIDFromName(f.objectName)); job.outputsMovedToStore {
		return errCannotKeepLocally
	}
	f.isComplete = true
	return nil
}

// findCompleteFile returns an object's finished file, or nil.
func (s *Server) findCompleteFile(object string) *outputFile {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.filesByObject[object]; f != nil && f.isComplete {
		return f
	}
	return nil
}

// openLocalRange reads a range of an output on the disk, like store.Store's Read.
func (s *Server) openLocalRange(_ context.Context, object string, offset, length int64) (io.ReadCloser, error) {
	f := s.findCompleteFile(object)
	if f == nil {
		return nil, store.ErrMissing
	}
	disk, err := os.Open(f.path)
	if err != nil {
		return nil, errors.Join(store.ErrMissing, err)
	}

	if length < 0 {
		length = f.sizeBytes
	}
	return struct {
		io.Reader
		io.Closer
	}{io.NewSectionReader(disk, offset, length), disk}, nil
}

// DropOutputs deletes outputs from the disk, and ignores objects that this worker doesn't hold.
func (s *Server) DropOutputs(objects ...string) {
	var paths []string
	s.mu.Lock()
	for _, object := range objects {
		if f := s.filesByObject[object]; f != nil {
			delete(s.filesByObject, object)
			f.endLifetime()
			paths = append(paths, f.path)
			s.totalFileBytes -= f.sizeBytes
		}
	}
	s.closePortIfIdle()
	s.mu.Unlock()

	for _, path := range paths {
		_ = os.Remove(path) // if this fails, the file is removed with the worker's folder
	}
	if len(paths) > 0 {
		s.config.OnLocalOutputsChanged()
	}
}

// allJobs is the job ID with which listCompleteFiles selects every job.
const allJobs = 0

// listCompleteFiles returns the finished files of a job, or of allJobs. The caller holds the mutex.
func (s *Server) listCompleteFiles(jobID uint64) (list []*outputFile) {
	for object, f := range s.filesByObject {
		if f.isComplete && (jobID == allJobs || jobdata.JobIDFromName(object) == jobID) {
			list = append(list, f)
		}
	}
	return list
}
