package state

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// Certified pairs a worker's name with the name in the worker's certificate.
type Certified struct {
	Worker      model.WorkerID
	Certificate string
}

// CertificateOf returns the name of the certificate that owns a worker's name, or "" if no certificate owns it.
// The ownership ends when the ledger forgets the worker.
func (s *State) CertificateOf(w model.WorkerID) string {
	if i, found := s.findCertified(w); found {
		return s.Certified[i].Certificate
	}
	return ""
}

func (s *State) setCertificate(w model.WorkerID, certificate string) {
	i, found := s.findCertified(w)
	if found {
		s.Certified = slices.Delete(s.Certified, i, i+1)
	}
	if certificate != "" {
		s.Certified = slices.Insert(s.Certified, i, Certified{w, certificate})
	}
}

func (s *State) findCertified(w model.WorkerID) (int, bool) {
	return slices.BinarySearchFunc(s.Certified, w, func(c Certified, w model.WorkerID) int { return cmp.Compare(c.Worker, w) })
}
