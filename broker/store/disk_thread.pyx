# cython: language_level=3
"""The compiled thread that writes and syncs one open file. It never needs the GIL.

It must behave exactly like `PythonDiskThread` (`fs.py`).

The event loop owns each job: it allocates the job, and frees it once the event signals completion. The thread only sets
`error`, and does not touch the job after signalling.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.errno cimport EIO, EINTR, errno
from libc.stdint cimport uint64_t
from libc.stdlib cimport calloc, free
from posix.types cimport off_t
from posix.uio cimport iovec, pwritev
from posix.unistd cimport getpid, pid_t, read, write

import os
from collections import deque

cdef extern from "<signal.h>" nogil:
    ctypedef struct sigset_t:
        pass
    int sigfillset(sigset_t* signals)

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_t:
        pass
    ctypedef struct pthread_mutex_t:
        pass
    ctypedef struct pthread_cond_t:
        pass
    int SIG_SETMASK
    int pthread_sigmask(int how, const sigset_t* signals, sigset_t* old)
    int pthread_create(pthread_t* thread, void* attributes, void* (*run)(void*) noexcept nogil, void* argument)
    int pthread_join(pthread_t thread, void** result)
    int pthread_mutex_init(pthread_mutex_t* mutex, void* attributes)
    int pthread_mutex_lock(pthread_mutex_t* mutex)
    int pthread_mutex_unlock(pthread_mutex_t* mutex)
    int pthread_cond_init(pthread_cond_t* cond, void* attributes)
    int pthread_cond_signal(pthread_cond_t* cond)
    int pthread_cond_wait(pthread_cond_t* cond, pthread_mutex_t* mutex)

cdef extern from * nogil:
    """
    #include <errno.h>
    #include <fcntl.h>
    #include <unistd.h>

    /* As trimq.platform.sync_data. */
    static int sync_data(int fd) {
    #ifdef F_FULLFSYNC
        if (fcntl(fd, F_FULLFSYNC) != -1) return 0;
        return errno == ENOTSUP || errno == ENOTTY || errno == EINVAL ? fsync(fd) : -1;
    #else
        return fdatasync(fd);
    #endif
    }

    static void start_writeback(int fd, off_t at, off_t size) {
    #ifdef SYNC_FILE_RANGE_WRITE
        sync_file_range(fd, at, size, SYNC_FILE_RANGE_WRITE);
    #endif
    }
    """
    int sync_data(int fd)
    void start_writeback(int fd, off_t at, off_t size)

cdef enum:
    WRITEBACK_BYTES = 1 << 20  # writeback of unsynced data is started in chunks of this size
    IOV_MAX = 1024          # Linux's UIO_MAXIOV


cdef struct Job:
    Job* next
    off_t at
    int count
    bint sync
    int error
    iovec* parts


cdef struct JobQueue:           # the jobs that the event loop has queued for the thread
    int fd
    int event           # the loop reads the number of completed jobs here
    int notify          # the thread writes it here: the same eventfd, or the other end of a pipe
    bint closing
    Job* first
    Job* last
    pthread_mutex_t lock
    pthread_cond_t more


cdef int _write(int fd, Job* job) noexcept nogil:
    """Write the whole job, continuing after short writes. Return an error number, or 0 on success."""
    cdef iovec* part = job.parts
    cdef int left = job.count
    cdef off_t at = job.at
    cdef ssize_t done
    while True:
        while left and not part.iov_len:
            part += 1
            left -= 1
        if not left:
            return 0
        done = pwritev(fd, part, min(left, IOV_MAX), at)
        if done < 0:
            if errno == EINTR:
                continue
            return errno
        if done == 0:
            return EIO
        at += done
        while done:
            if <size_t>done < part.iov_len:
                part.iov_base = <char*>part.iov_base + done
                part.iov_len -= done
                break
            done -= part.iov_len
            part += 1
            left -= 1


cdef int _sync(int fd) noexcept nogil:
    while sync_data(fd):
        if errno != EINTR:
            return errno
    return 0


cdef void* _run(void* argument) noexcept nogil:
    cdef JobQueue* queue = <JobQueue*>argument
    cdef Job* job
    cdef int error, fault = 0
    cdef uint64_t one = 1
    cdef off_t writeback_end, writeback_start = 0
    while True:
        pthread_mutex_lock(&queue.lock)
        while queue.first == NULL and not queue.closing:
            pthread_cond_wait(&queue.more, &queue.lock)
        job = queue.first
        if job != NULL:
            queue.first = job.next
        pthread_mutex_unlock(&queue.lock)
        if job == NULL:
            return NULL
        error = fault
        if not error:
            error = _write(queue.fd, job)
        if not error and job.sync:
            error = _sync(queue.fd)
        if job.sync:
            fault = error
        job.error = error
        writeback_end = 0 if job.sync else job.at & -<off_t>WRITEBACK_BYTES
        write(queue.notify, &one, sizeof(one))
        if writeback_end > writeback_start:    # only a hint to shorten the next sync, which reports any errors
            start_writeback(queue.fd, writeback_start, writeback_end - writeback_start)
            writeback_start = writeback_end


@cython.final
@cython.no_gc              # the GC must not free buffers that the thread is writing
cdef class DiskThread:
    cdef JobQueue* queue
    cdef pthread_t thread
    cdef bint running
    cdef pid_t process      # a forked child has the object but not the thread
    cdef object held        # the address and buffers of each job that is not collected yet

    def __cinit__(self, int fd, int event, int notify=-1):
        cdef sigset_t all_signals, before
        self.held = deque()
        self.queue = <JobQueue*>calloc(1, sizeof(JobQueue))
        if self.queue == NULL:
            raise MemoryError
        self.queue.fd = fd
        self.queue.event = event
        self.queue.notify = event if notify < 0 else notify
        pthread_mutex_init(&self.queue.lock, NULL)
        pthread_cond_init(&self.queue.more, NULL)
        sigfillset(&all_signals)
        pthread_sigmask(SIG_SETMASK, &all_signals, &before)
        failed = pthread_create(&self.thread, NULL, _run, self.queue)
        pthread_sigmask(SIG_SETMASK, &before, NULL)
        if failed:
            raise OSError(failed, os.strerror(failed))
        self.running = True
        self.process = getpid()

    def put(self, off_t at, parts, bint sync):
        cdef Job* job
        cdef Py_ssize_t i, count
        kept = tuple([bytes(part) for part in parts])
        count = len(kept)
        job = <Job*>calloc(1, sizeof(Job) + count * sizeof(iovec))
        if job == NULL:
            raise MemoryError
        job.parts = <iovec*>(job + 1)
        job.at, job.count, job.sync = at, <int>count, sync
        for i in range(count):
            job.parts[i].iov_base = PyBytes_AS_STRING(kept[i])
            job.parts[i].iov_len = PyBytes_GET_SIZE(kept[i])
        self.held.append((<size_t>job, kept))
        pthread_mutex_lock(&self.queue.lock)
        if self.queue.first == NULL:
            self.queue.first = job
        else:
            self.queue.last.next = job
        self.queue.last = job
        pthread_mutex_unlock(&self.queue.lock)
        pthread_cond_signal(&self.queue.more)

    def ended(self):
        cdef uint64_t count = 0
        cdef Job* job
        cdef uint64_t[32] numbers
        cdef ssize_t i, size = sizeof(numbers)
        while size == sizeof(numbers):
            size = read(self.queue.event, numbers, sizeof(numbers))
            for i in range(size // 8):
                count += numbers[i]
        errors = []
        while count:
            count -= 1
            job = <Job*><size_t>self.held.popleft()[0]
            errors.append(job.error)
            free(job)
        return errors

    cpdef stop(self):
        if self.running:
            self.running = False
            if self.process != getpid():
                return
            with nogil:
                pthread_mutex_lock(&self.queue.lock)
                self.queue.closing = True
                pthread_mutex_unlock(&self.queue.lock)
                pthread_cond_signal(&self.queue.more)
                pthread_join(self.thread, NULL)

    def __dealloc__(self):
        if self.queue != NULL:
            self.stop()
            for address, _ in self.held:
                free(<Job*><size_t>address)
            free(self.queue)
