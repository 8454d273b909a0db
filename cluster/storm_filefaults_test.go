package cluster

import (
	"fmt"
	"os"
	"testing/synctest"
	"time"
)

// fileFaults delete or replace files of running members. The members then restart, which shows what their disks hold.
var fileFaults = []fault{
	{"files: some are deleted on all members, which then restart", func(s *storm) {
		s.awaitNoTransfer()
		for id := range uint64(s.size()) {
			for range 1 + s.rnd.IntN(3) {
				s.removeFiles(id+1, deletions[s.rnd.IntN(len(deletions))].pattern)
			}
			s.removeFiles(id+1, logPattern)
		}
		s.despiteFiles()
		s.whileManyStopped(s.size(), func() {})
	}},
	{"files: one is deleted on a member, which then restarts", func(s *storm) {
		id := s.victim()
		s.awaitNoTransfer()
		if paths := s.find(id, []string{logPattern, snapshotPattern}[s.rnd.IntN(2)]); len(paths) > 0 {
			mustSucceed(s.disks.t, os.Remove(paths[s.rnd.IntN(len(paths))]))
		}
		s.despiteFiles()
		s.whileStopped(id, func() {})
	}},
	{"files: the directories of all members are swapped for older copies, and the members then restart", func(s *storm) {
		var old []string
		for id := range uint64(s.size()) {
			old = append(old, s.copyOf(id+1))
		}
		s.pause()
		s.awaitNoTransfer()
		for i, copied := range old {
			s.putBack(uint64(i+1), copied)
		}
		s.despiteFiles()
		s.whileManyStopped(s.size(), func() {})
	}},
	{"files: a directory is moved away and back, and its member then restarts", func(s *storm) {
		id := s.victim()
		s.awaitNoTransfer()
		moveBack := s.moveAway(id)
		s.despite(func() { time.Sleep(noticeLimit) }, id)()
		wantNoDirectory(s.disks.t, s.member(id))
		moveBack()
		s.despiteFiles()
		s.whileStopped(id, func() {})
	}},
}

// despiteFiles gives the members time to save their files again. Writes must succeed meanwhile.
func (s *storm) despiteFiles() {
	s.probeDuring(func() { time.Sleep(noticeLimit) }, func() { s.wantAnyWrite(s.except()) })
}

// awaitNoTransfer waits until no member is about to load a snapshot, and all goroutines are blocked. The Raft library
// stops if a snapshot is deleted just after it was finished or received.
func (s *storm) awaitNoTransfer() {
	poll(s.clients.t, "no member needs a snapshot", func() error {
		synctest.Wait()
		for _, n := range s.except() {
			for _, other := range s.except() {
				if n.visibleIndex() < other.raft.SnapshotIndex() {
					return fmt.Errorf("member %d is behind the snapshot of member %d", n.cfg.Number, other.cfg.Number)
				}
			}
		}
		return nil
	})
}
