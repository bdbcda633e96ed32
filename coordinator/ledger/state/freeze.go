package state

import (
	"slices"

	"google.golang.org/protobuf/proto"
)

// Freeze returns a function that encodes the state as it is now. Another goroutine may call that
// function while facts are applied. Freeze copies only what facts change in place: plans, outputs
// and specs are shared, so its cost doesn't depend on their sizes.
func (s *State) Freeze() (snapshot func() []byte) {
	c := *s
	c.Terms, c.Certified = slices.Clone(s.Terms), slices.Clone(s.Certified)
	c.Cordoned, c.Workers, c.Banned = slices.Clone(s.Cordoned), slices.Clone(s.Workers), slices.Clone(s.Banned)
	c.Keys = copyAll(s.Keys, func(*Key) {})
	c.Jobs = copyAll(s.Jobs, (*Job).unshare)
	return c.Snapshot
}

// copyAll copies the values that a list points to, and calls unshare on each copy.
func copyAll[T any](list []*T, unshare func(*T)) []*T {
	values, copies := make([]T, len(list)), slices.Clone(list)
	for i, p := range list {
		values[i] = *p
		copies[i] = &values[i]
		unshare(copies[i])
	}
	return copies
}

func (j *Job) unshare() {
	j.Stages = copyAll(j.Stages, (*Stage).unshare)
	j.Letters.unshare()
	j.Broken.List, j.Gone.List = slices.Clone(j.Broken.List), slices.Clone(j.Gone.List)
	if j.Before != nil {
		before := *j.Before
		before.Stages = copyAll(before.Stages, (*Stage).unshare)
		j.Before = &before
	}
}

func (g *Stage) unshare() {
	g.Done.List, g.Failed.List, g.Aside.List = slices.Clone(g.Done.List), slices.Clone(g.Failed.List), slices.Clone(g.Aside.List)
	g.Letters.List, g.Sum, g.AsideSum = slices.Clone(g.Letters.List), proto.CloneOf(g.Sum), proto.CloneOf(g.AsideSum)
}
