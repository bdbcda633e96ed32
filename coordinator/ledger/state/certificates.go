package state

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// WorkerCertificate pairs a worker's name with the name in the worker's certificate.
type WorkerCertificate struct {
	Worker          model.WorkerID
	CertificateName string
}

// CertificateForWorker returns the name of the certificate that owns a worker's name, or "" if no certificate owns it.
// The ownership ends when the ledger forgets the worker.
func (s *State) CertificateForWorker(w model.WorkerID) string {
	if i, found := s.findWorkerCertificate(w); found {
		return s.WorkerCertificates[i].CertificateName
	}
	return ""
}

func (s *State) setCertificate(w model.WorkerID, certificate string) {
	i, found := s.findWorkerCertificate(w)
	if found {
		s.WorkerCertificates = slices.Delete(s.WorkerCertificates, i, i+1)
	}
	if certificate != "" {
		s.WorkerCertificates = slices.Insert(s.WorkerCertificates, i, WorkerCertificate{Worker: w, CertificateName: certificate})
	}
}

func (s *State) findWorkerCertificate(w model.WorkerID) (int, bool) {
	byWorker := func(c WorkerCertificate, w model.WorkerID) int { return cmp.Compare(c.Worker, w) }
	return slices.BinarySearchFunc(s.WorkerCertificates, w, byWorker)
}
