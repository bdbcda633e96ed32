package shuffle

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/cluster/identity"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// An output that stays on the worker that produced it has a second copy on another worker, the partner. This file
// contains both ends of that transfer: the producer sends the copy (partnerCopySender), and the partner receives it
// (partnerCopyService). If either worker is lost, the other one uploads the output (Server.UploadSurvivingCopies).

const (
	copyChunkBytes = 256 << 10
	// copyWindowBytes is how much of a copy may be in flight.
	copyWindowBytes = 4 << 20
	// repairRetryDelay is the pause before failed repairs are tried again.
	repairRetryDelay = 5 * time.Second
)

// copyStallTimeout is how long a partner may accept no data. Keepalive doesn't detect a stuck disk, because the partner
// still answers pings. The timeout exceeds authorizationTimeout, so that a coordinator's outage isn't blamed on the
// partner.
var copyStallTimeout = 30 * time.Second

// partnerCopySender sends a file to the partner while the file is being written. It reads from the disk, so that a slow
// partner neither stalls the query nor makes the producer buffer its output.
type partnerCopySender struct {
	sizeUpdates chan int64 // the file's latest size; closed only if the file is complete
	result      chan error
	stallTimer  *time.Timer // runs while streamToPartner waits for the partner
}

// startPartnerCopySender starts to send a file. If ctx ends before finish is called, the partner discards what it has
// received.
func startPartnerCopySender(ctx context.Context, partner *peerConn, object string, disk io.ReaderAt) *partnerCopySender {
	c := &partnerCopySender{sizeUpdates: make(chan int64, 1), result: make(chan error, 1)}
	go func() {
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		c.stallTimer = time.AfterFunc(copyStallTimeout, func() { cancel(errNoConnection) })
		defer c.stallTimer.Stop()

		err := c.streamToPartner(ctx, partner, object, disk)
		if err != nil && ctx.Err() != nil {
			err = context.Cause(ctx)
		}
		c.result <- err
	}()
	return c
}

// notifyFileSize reports that the file has grown. It never blocks, because it replaces an update that is still unread.
func (c *partnerCopySender) notifyFileSize(size int64) {
	select {
	case <-c.sizeUpdates:
	default:
	}
	c.sizeUpdates <- size
}

// finish declares the file complete, and waits until the partner has all of it.
func (c *partnerCopySender) finish() error {
	close(c.sizeUpdates)
	return <-c.result
}

// streamToPartner sends the file's bytes as they appear on the disk, until the file is complete.
func (c *partnerCopySender) streamToPartner(ctx context.Context, partner *peerConn, object string, disk io.ReaderAt) error {
	if err := partner.awaitConnection(ctx); err != nil {
		return err
	}
	stream, err := workpb.NewStoreServiceClient(partner.conn).CreateObject(ctx)
	if err != nil {
		return err
	}

	// Only the first request carries the name and the lease.
	request := &workpb.CreateObjectRequest{Name: object, Lease: remote.LeaseFromContext(ctx)}
	chunk := make([]byte, copyChunkBytes)
	var sent, size int64
	for isGrowing := true; isGrowing; {
		c.stallTimer.Stop() // waiting for the file to grow is not the partner's fault
		select {
		case size, isGrowing = <-c.sizeUpdates:
		case <-ctx.Done():
			return ctx.Err()
		}

		for sent < size {
			request.Data = chunk[:min(size-sent, copyChunkBytes)]
			if _, err := disk.ReadAt(request.Data, sent); err != nil {
				return err
			}
			c.stallTimer.Reset(copyStallTimeout)
			if err := stream.Send(request); err != nil {
				statusErr := stream.RecvMsg(&workpb.CreateObjectResponse{}) // says why the partner has ended the call
				return errors.Join(err, statusErr)
			}
			sent += int64(len(request.Data))
			request = &workpb.CreateObjectRequest{}
		}
	}

	c.stallTimer.Reset(copyStallTimeout)
	_, err = stream.CloseAndRecv()
	return err
}

// AcceptPartnerCopies opens the port, and lets the producers of a job write their second copies to this worker.
func (s *Server) AcceptPartnerCopies(jobID uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.jobsServedAsPartner[jobID] = true
	s.ensurePortOpen()
}

// StopAcceptingPartnerCopies undoes AcceptPartnerCopies, and returns the job's copies for the caller to drop. This
// can't wait for EndJob, because by then other workers may have sent the copies of a retry.
func (s *Server) StopAcceptingPartnerCopies(jobID uint64) (objects []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.jobsServedAsPartner, jobID)
	s.closePortIfIdle()

	for object, f := range s.filesByObject {
		if f.isPartnerCopy && jobdata.JobIDFromName(object) == jobID {
			objects = append(objects, object)
		}
	}
	return objects
}

// partnerCopyService adds writes to the service that a worker offers to other workers.
type partnerCopyService struct {
	workpb.StoreServiceServer
	server *Server
}

// CreateObject receives a copy, and acknowledges it once it can be read.
func (c partnerCopyService) CreateObject(stream workpb.StoreService_CreateObjectServer) error {
	s := c.server
	if err := identity.RequireRole(stream.Context(), identity.Worker); err != nil {
		return err
	}

	first, err := stream.Recv()
	if err != nil {
		return err
	}
	object := first.GetName()
	lease := first.GetLease()
	if object != jobdata.OutputName(lease.GetRange(), lease.GetFence()) {
		return status.Error(codes.PermissionDenied, "a worker may write only the output of its own lease")
	}
	if err := s.verifyLeaseWithCoordinator(stream.Context(), object, lease); err != nil {
		return err
	}

	uploadLease := &workpb.LeaseProof{Worker: s.config.WorkerName, Range: lease.GetRange()}
	w, err := s.createFile(&outputFile{objectName: object, leaseForUpload: uploadLease, isPartnerCopy: true})
	if err != nil {
		return err
	}
	defer w.diskFile.Close()

	if err := w.receivePartnerCopy(first.GetData(), stream); err != nil {
		s.DropOutputs(object)
		return err
	}
	return stream.SendAndClose(&workpb.CreateObjectResponse{})
}

// receivePartnerCopy writes a first chunk and the rest of its stream. It keeps the file only if the stream ends
// cleanly.
func (w *fileWriter) receivePartnerCopy(chunk []byte, stream workpb.StoreService_CreateObjectServer) error {
	for {
		if err := w.appendChunk(chunk); err != nil {
			return err
		}
		next, err := stream.Recv()
		if err == io.EOF {
			return w.server.commitFile(w.file)
		}
		if err != nil {
			return err
		}
		chunk = next.GetData()
	}
}

// UploadSurvivingCopies uploads outputs whose other copy is lost, and keeps serving them. It tries until each output is
// in the store or no longer needed, or until ctx ends.
func (s *Server) UploadSurvivingCopies(ctx context.Context, objects []string) {
	for {
		err := s.tryUploadSurvivingCopies(ctx, objects)
		if err == nil || ctx.Err() != nil {
			return
		}

		s.config.Logger.Warn("the last copy of an output can't be uploaded to the store, and will be tried again", "error", err)
		if err := sleep.For(ctx, repairRetryDelay); err != nil {
			return
		}
	}
}

func (s *Server) tryUploadSurvivingCopies(ctx context.Context, objects []string) error {
	s.repairMu.Lock()
	defer s.repairMu.Unlock()

	var group errgroup.Group
	group.SetLimit(maxConcurrentUploads)
	for _, object := range objects {
		f := s.findCompleteFile(object)
		if f == nil {
			continue
		}
		group.Go(func() error {
			err := s.uploadIfMissing(ctx, f)
			if errors.Is(err, fs.ErrPermission) { // the job no longer needs the output
				return nil
			}
			return err
		})
	}
	return group.Wait()
}
