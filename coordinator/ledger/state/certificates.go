package state

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// Certified is a worker with the name in its certificate.
type Certified struct {
	Worker      plan.WorkerID
	Certificate string
}

// CertificateOf returns the certificate name that owns a worker's name, or "" if the
// name is free. The ownership ends when the worker is forgotten.
func (s *State) CertificateOf(w plan.WorkerID) string {
	if i, found := s.findCertified(w); found {
		return s.Certified[i].Certificate
	}
	return ""
}

func (s *State) setCertificate(w plan.WorkerID, certificate string) {
	i, found := s.findCertified(w)
	if found {
		s.Certified = slices.Delete(s.Certified, i, i+1)
	}
	if certificate != "" {
		s.Certified = slices.Insert(s.Certified, i, Certified{w, certificate})
	}
}

func (s *State) findCertified(w plan.WorkerID) (int, bool) {
	return slices.BinarySearchFunc(s.Certified, w, func(c Certified, w plan.WorkerID) int { return cmp.Compare(c.Worker, w) })
}
