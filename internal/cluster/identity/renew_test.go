package identity

import (
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestReissue_BecomesDueBeforeExpiryWarning(t *testing.T) {
	for _, c := range []struct {
		hoursLeft time.Duration // of 100
		soon, due bool
	}{{35, false, false}, {32, false, true}, {11, false, true}, {9, true, true}, {-1, true, true}} {
		dir := newCA(t)
		f := issueWithValidity(t, dir, "anna", (c.hoursLeft-100)*time.Hour, c.hoursLeft*time.Hour, Operator)
		_, soon := ExpiresSoon(f.Cert)
		renewed, err := ReissueIfDue(dir, "anna", []Role{Operator}, 1000*time.Hour)
		must.OK(t, err)
		r := mustOpenReloader(t, f)
		must.OK(t, r.RequireOwnRole(Operator))
		if extended := time.Until(r.ExpiresAt()) > 900*time.Hour; soon != c.soon || renewed != c.due || extended != c.due {
			t.Errorf("with %d hours left: warned %v, renewed %v, valid until %v", c.hoursLeft, soon, renewed, r.ExpiresAt())
		}
	}
}

func TestReissue_RejectsChangedRightsOrExcessiveValidity(t *testing.T) {
	dir := newCA(t)
	issueWithValidity(t, dir, "anna", -2*time.Hour, -time.Hour, Operator)
	_, err := ReissueIfDue(dir, "anna", []Role{Client}, time.Hour)
	wantError(t, err, "roles [operator]")
	_, err = ReissueIfDue(dir, "anna", []Role{Operator}, time.Hour, "data")
	wantError(t, err, "groups []")
	_, err = ReissueIfDue(dir, "anna", []Role{Operator}, 100*year)
	wantError(t, err, "would outlive the CA")
}

func TestReissue_KeepsFileOwnerAndMode(t *testing.T) {
	dir := newCA(t)
	f := issueWithValidity(t, dir, "service", -2*time.Hour, -time.Hour, Coordinator)
	must.OK(t, os.Chmod(f.Cert, 0o640))
	_ = os.Chown(f.Cert, 12345, 12345) // only root can; for other users, the test checks just the mode
	var before, after syscall.Stat_t
	must.OK(t, syscall.Stat(f.Cert, &before))
	must.OK(t, os.Remove(f.Key)) // the key may have been moved to the machine that uses it
	_, err := ReissueIfDue(dir, "service", []Role{Coordinator}, time.Hour)
	must.OK(t, err)
	must.OK(t, syscall.Stat(f.Cert, &after))
	if after.Ino == before.Ino || after.Mode != before.Mode || after.Uid != before.Uid {
		t.Errorf("got %+v, want a new file with the owner and mode of %+v", after, before)
	}
}
