package runner

import (
	"context"
	"testing"

	"github.com/millrace/millrace/internal/store"
)

// observedStore calls afterDelete after each deletion.
type observedStore struct {
	store.Store
	afterDelete func()
}

func (s observedStore) Delete(ctx context.Context, name string) error {
	defer s.afterDelete()
	return s.Store.Delete(ctx, name)
}

// A process can be killed between any two changes to the store.
func TestClaimExistsWhileItIsReplaced(t *testing.T) {
	ctx, objects := t.Context(), store.NewMemory()
	c := &claim{prefix: store.RunsPrefix + "a-"}
	c.store = observedStore{objects, func() {
		if got, err := readClaim(ctx, objects, c.prefix); err != nil || got == nil || got.Job != c.Job {
			t.Errorf("got %+v, %v; want the claim of job %q", got, err, c.Job)
		}
	}}
	for _, job := range []string{"", "first", "second"} {
		if err := c.hold(ctx, job); err != nil {
			t.Fatal(err)
		}
	}
}
