package sink

import (
	"cmp"
	"context"
	"io"
	"regexp"

	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// In `run --ssh`, the output folder is on the user's machine, called the origin, while the attempts run on other hosts.
// This file contains both sides of writing to that folder: sshOriginStager forwards a host's operations, and the
// functions named …ForSSHHost validate them and carry them out on the origin.

// sshOriginStager is the namedFileStager of a host. It sends each file to the origin.
type sshOriginStager struct {
	ctx              context.Context // the attempt's context
	origin           dataroots.OriginMachine
	layout           *folderLayout
	currentFile      io.WriteCloser
	currentFileBytes int64
}

func (s *sshOriginStager) stagedFileRef(name string) dataroots.StagedFile {
	return dataroots.StagedFile{
		OutputFolder: s.layout.path, JobRunID: s.layout.commitName, StagingToken: s.layout.stagingMarker, Name: name,
	}
}

func (s *sshOriginStager) createFile(name string) error { return s.openRemoteFile(name, false) }

func (s *sshOriginStager) openRemoteFile(name string, isArchive bool) (err error) {
	s.currentFileBytes = 0
	s.currentFile, err = s.origin.CreateStagedFile(s.ctx, s.stagedFileRef(name), isArchive)
	return source.RecordRequestError(s.ctx, err)
}

func (s *sshOriginStager) stageFromSandbox(from *sandboxdir.Folder, name, as string) (taken copiedEntry, err error) {
	if err := s.openRemoteFile(as, true); err != nil {
		return taken, err
	}
	taken, err = writeTarArchive(s, from, name)
	if err != nil {
		return taken, err
	}
	_, err = s.endFile()
	return taken, err
}

func (s *sshOriginStager) reserveName(name, item string) (bool, error) {
	exists, err := s.origin.ClaimOutputName(s.ctx, s.stagedFileRef(""), name, item)
	return exists, source.RecordRequestError(s.ctx, err)
}

func (s *sshOriginStager) reserveCompanionName(name, item string) (bool, error) {
	return s.reserveName(name, item)
}

func (s *sshOriginStager) publish(file *workpb.OutputFile) error {
	return source.RecordRequestError(s.ctx, s.origin.PublishStagedFile(s.ctx, s.stagedFileRef(file.GetAside()), file.GetName()))
}

func (s *sshOriginStager) Write(p []byte) (int, error) {
	n, err := s.currentFile.Write(p)
	s.currentFileBytes += int64(n)
	return n, source.RecordRequestError(s.ctx, err)
}

func (s *sshOriginStager) endFile() (int64, error) {
	return s.currentFileBytes, source.RecordRequestError(s.ctx, s.currentFile.Close())
}

func (s *sshOriginStager) waitDurable() error { return nil }

// abandon has nothing to do, because the attempt's end cancels an open file.
func (s *sshOriginStager) abandon([]*workpb.OutputFile) {}

// attemptFilePattern matches the names of the files that attempts stage. It doesn't match the staging folder's other
// entries, such as the marker.
var attemptFilePattern = regexp.MustCompile(`^[0-9a-f]+-[0-9]+-[0-9]+(\.[0-9]+)?$`)

// stagerForSSHHost returns the stager that serves a request from a host of `run --ssh`. The host is not trusted: it
// gets access only if the request has the staging folder's marker.
func stagerForSSHHost(file dataroots.StagedFile, mustBeAttemptFile bool) (diskNamedStager, error) {
	layout := folderLayout{path: file.OutputFolder, commitName: file.JobRunID, stagingMarker: file.StagingToken}
	f := &DiskFolder{folderLayout: layout, fsys: (*dataroots.Roots)(nil)}
	if !isSinglePathElement(file.JobRunID) || mustBeAttemptFile && !attemptFilePattern.MatchString(file.Name) {
		return diskNamedStager{}, f.forgedCommitError(file.Name)
	}
	disk, err := f.newStager()
	if err != nil {
		return disk, processor.Fatal("the job's staging folder %s was removed: run the job again", f.stagingFolderName())
	}
	return disk, nil
}

// StageForSSHHost is the origin's side of dataroots.OriginMachine.CreateStagedFile.
func StageForSSHHost(file dataroots.StagedFile, isArchive bool, content io.Reader) error {
	disk, err := stagerForSSHHost(file, true)
	if err != nil {
		return err
	}

	if isArchive {
		err = disk.stageTarArchive(file.Name, content)
	} else if err = disk.createFile(file.Name); err == nil {
		_, err = io.Copy(disk.currentFile, content)
		_, endErr := disk.endFile()
		err = cmp.Or(err, endErr)
	}
	if err != nil {
		disk.abandon([]*workpb.OutputFile{{Aside: file.Name}})
	}
	return err
}

// ReserveNameForSSHHost is the origin's side of dataroots.OriginMachine.ClaimOutputName.
func ReserveNameForSSHHost(staging dataroots.StagedFile, name, item string) (bool, error) {
	disk, err := stagerForSSHHost(staging, false)
	if err != nil {
		return false, err
	}
	return disk.reserveName(name, item)
}

// PublishForSSHHost is the origin's side of dataroots.OriginMachine.PublishStagedFile.
func PublishForSSHHost(file dataroots.StagedFile, name string) error {
	disk, err := stagerForSSHHost(file, true)
	if err != nil {
		return err
	}
	return disk.publish(&workpb.OutputFile{Aside: file.Name, Name: name})
}
