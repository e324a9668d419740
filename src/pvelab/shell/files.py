"""An in-memory file system, with owners, modes and timestamps.

Errors are Python's own OSError with the errno and text that Linux gives. Paths are absolute.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from errno import EACCES, EBUSY, EEXIST, EINVAL, EISDIR, ELOOP, ENOENT, ENOSPC, ENOTDIR, ENOTEMPTY, EROFS

from pvelab.shell.contents import Content, Hole, Memory

MAX_LINKS = 40
READ, WRITE, SEARCH = 4, 2, 1
STICKY = 0o1000


@dataclass(slots=True)
class Entry:
    """A file with content, a symlink with a target, or a directory with neither."""

    owner: str
    mode: int
    modified: float
    content: Content | None = None
    target: str = ""
    changed: float = 0.0
    """When its content, name, owner or mode changed last (ctime), which nobody can set."""
    born: float = 0.0

    @property
    def is_folder(self) -> bool:
        return self.content is None and not self.target

    def need(self, user: str, wanted: int, path: str) -> None:
        """Raise PermissionError unless the user has the wanted rights; root has all."""
        shift = 6 if self.owner == user else 0
        if user != "root" and (self.mode >> shift) & wanted != wanted:
            raise _error(EACCES, path)


@dataclass(slots=True)
class Mounted:
    """A file system of limited size; other_bytes is what the files kept here do not account for."""

    device: str
    kind: str
    point: str
    total_bytes: int
    other_bytes: int = 0


@dataclass(frozen=True, slots=True, eq=False)
class Mount:
    """Another file system, or one of its directories, mounted over a directory."""

    point: str
    files: FileSystem
    folder: str = ""


@dataclass(frozen=True, slots=True)
class Usage:
    """How full a mounted file system is."""

    mounted: Mounted
    total_bytes: int
    used_bytes: int

    @property
    def available_bytes(self) -> int:
        return max(0, self.total_bytes - self.used_bytes)


class Timestamps:
    """The times of changes to files. Each change takes a moment, so they keep their order while the clock stands."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._clock = now
        self._last = 0.0

    def __call__(self) -> float:
        self._last = max(self._clock(), self._last + 1e-6)
        return self._last


class Writer:
    """An open file. Its content becomes visible when it is closed, or in part when the disk fills up."""

    def __init__(self, files: FileSystem, path: str, file: Entry, begin: bytes) -> None:
        self._files, self._path, self._file = files, path, file
        self._data = bytearray(begin)

    def write(self, data: bytes) -> None:
        """Add data. Raises OSError (no space left on device)."""
        if not self._files.has_room(self._path, len(self._data) + len(data)):
            self.close()
            raise _error(ENOSPC, "")
        self._data += data

    def close(self) -> None:
        """Make what was written the content of the file."""
        self._files.keep(self._file, Memory(bytes(self._data)))


class FileSystem:
    """All files of one machine. Methods take the acting user, and root may do anything.

    `shared` has the file systems that several machines see, by mount point. A local entry below such a mount point
    hides the shared one. `mounts` lists other mounted file systems, newest last, which a copy does not include.
    """

    def __init__(self, now: Callable[[], float], root_bytes: int = 94 << 30) -> None:
        self._now = now if isinstance(now, Timestamps) else Timestamps(now)
        self._entries = {"/": Entry("root", 0o755, now(), changed=now(), born=now())}
        self._names: dict[str, set[str]] = {}
        """The names of the entries by their directory, which is "" for the root."""
        self.shared: dict[str, FileSystem] = {}
        self.mounts: list[Mount] = []
        self._points: tuple[str, ...] = ()
        """The mount points, for a quick check that a path is below none of them."""
        self.mounted = [Mounted("/dev/mapper/pve-root", "ext4", "/", root_bytes)]
        self.on_write: Callable[[FileSystem, int], None] = lambda _files, _size_bytes: None
        """Called with the file system (this or a mounted one) and the number of bytes that `write` has added."""
        self.is_read_only = False
        """ext4 refuses writes after an error, although /proc/mounts still says rw."""
        self.follows_links = True
        """Whether a path may lead through a symlink, which the mount option nosymfollow forbids."""
        self._ever_written_bytes = 0
        """An upper bound for the used space, which usually avoids adding up the file sizes."""

    def copy(self, now: Callable[[], float] | None = None) -> FileSystem:
        """Return an independent copy, optionally with another clock. Shared file systems stay shared."""
        copied = FileSystem(now or self._now)
        copied._entries = {path: replace(entry) for path, entry in self._entries.items()}
        copied._names = {directory: set(names) for directory, names in self._names.items()}
        copied.shared, copied.mounted = dict(self.shared), [replace(one) for one in self.mounted]
        copied._ever_written_bytes = self._ever_written_bytes
        return copied

    # --- looking ---

    def entry(self, path: str, user: str = "root", *, follow: bool = True) -> Entry:
        """What is at path. Raises FileNotFoundError, NotADirectoryError, PermissionError."""
        found = self._plain(path, user) or self._find(self._resolved(path, user, follow=follow))
        if found is None:
            raise _error(ENOENT, path)
        return found

    def exists(self, path: str) -> bool:
        """Is there anything at path, links followed?"""
        return self._at(path) is not None

    def is_file(self, path: str) -> bool:
        """Is there a regular file at path?"""
        found = self._at(path)
        return found is not None and found.content is not None

    def is_folder(self, path: str) -> bool:
        """Is there a directory at path?"""
        found = self._at(path)
        return found is not None and found.is_folder

    def read(self, path: str, user: str = "root") -> bytes:
        """The whole content of a file; use `content` for one that may be big."""
        return self.content(path, user).data()

    def content(self, path: str, user: str = "root") -> Content:
        """The content of a file: size, chunks, digest."""
        found = self.entry(path, user)
        if found.content is None:
            raise _error(EISDIR, path)
        found.need(user, READ, path)
        return found.content

    def names(self, path: str, user: str = "root") -> list[str]:
        """The names in a directory, sorted."""
        found = self.entry(path, user)
        if not found.is_folder:
            raise _error(ENOTDIR, path)
        found.need(user, READ, path)
        where = self._resolved(path)
        files, place = self._held_by(where)
        inside = files._own_names(place.rstrip("/"))
        points = (point.rpartition("/") for point in self._points)
        mounted = {name for folder, _, name in points if (folder or "/") == where}
        return sorted((inside | mounted) - {""})

    def below(self, folder: str) -> list[str]:
        """List all paths below a resolved directory, recursively."""
        return sorted(path for path, _ in self._everything(_prefix(folder)))

    def sizes(self) -> dict[str, int]:
        """Every file with its size in bytes."""
        return {path: one.content.size_bytes for path, one in self._everything("/") if one.content}

    # --- changing ---

    def write(self, path: str, content: bytes | Content, user: str = "root", *, mode: int = 0o644) -> None:
        """Write a file at once, keeping the mode and owner of an existing one."""
        held = Memory(content) if isinstance(content, bytes) else content
        files, place = self._holder(path)
        if not files.has_room(place, held.allocated_bytes):
            raise _error(ENOSPC, path)
        file = self._file_to_write(path, user, mode)
        grown_bytes = held.allocated_bytes - (file.content.allocated_bytes if file.content else 0)
        files.keep(file, held)
        self.on_write(files, grown_bytes)

    def provide(self, path: str, content: bytes | Content = b"", *, mode: int = 0o644, owner: str = "root") -> None:
        """Write a file with this owner, and create its parent directories. Seeds and system services use this."""
        self.make_folder(posixpath.dirname(path), parents=True)
        self.write(path, content, mode=mode)
        self.change(path, mode=mode, owner=owner)

    def allocate(self, path: str, size_bytes: int, *, mode: int = 0o640) -> None:
        """Make a sparse file, such as a new raw disk."""
        self.write(path, Hole(size_bytes), mode=mode)

    def open_writer(self, path: str, user: str = "root", *, mode: int = 0o644, append: bool = False) -> Writer:
        """Open for writing as `>` and `>>` do; the file exists, and is empty unless appended to, from now on."""
        file = self._file_to_write(path, user, mode)
        begin = file.content.data() if append and file.content else b""
        file.content, file.modified = Memory(begin), self._now()
        file.changed = file.modified
        return Writer(*self._holder(path), file, begin)

    def make_folder(self, path: str, user: str = "root", *, mode: int = 0o755, parents: bool = False) -> None:
        """Make a directory; with parents, those above it too, and one that exists is no error."""
        if parents:
            if self.is_folder(path):
                return
            self.make_folder(posixpath.dirname(posixpath.normpath(path)), user, mode=mode, parents=True)
        self._add(path, user, Entry(user, mode, self._now()))

    def make_link(self, path: str, target: str, user: str = "root") -> None:
        """Make a symbolic link at path."""
        self._add(path, user, Entry(user, 0o777, self._now(), target=target))

    def remove(self, path: str, user: str = "root") -> None:
        """Remove a file or link."""
        where, found = self._to_change(path, user)
        if found.is_folder:
            raise _error(EISDIR, path)
        if where in self._points:
            raise _error(EBUSY, path)
        self._take(where)

    def remove_folder(self, path: str, user: str = "root", *, tree: bool = False) -> None:
        """Remove an empty directory, or with tree all that is in it too."""
        where, found = self._to_change(path, user)
        if not found.is_folder:
            raise _error(ENOTDIR, path)
        inside = self.below(where)
        busy = [mount.point for mount in self.mounts if f"{mount.point}/".startswith(_prefix(where))]
        if inside and not tree:
            raise _error(EBUSY if busy else ENOTEMPTY, path)
        if inside:
            found.need(user, WRITE, path)
        for one in (where, *inside):
            if not any(f"{point}/".startswith(_prefix(one)) for point in busy):
                self._take(one)
        if busy:
            raise _error(EBUSY, path)

    def rename(self, old: str, new: str, user: str = "root") -> None:
        """Move within the machine, replacing a file or an empty directory at new, as rename(2) does."""
        source, moved = self._to_change(old, user)
        target = self._resolved(new, user, follow=False)
        there = self._find(target)
        if there:
            self._to_change(new, user)
        else:
            self._parent(target, user).need(user, WRITE | SEARCH, new)
        if target.startswith(_prefix(source)):
            raise _error(EINVAL, new)
        if target in self._points or any(f"{point}/".startswith(_prefix(source)) for point in self._points):
            raise _error(EBUSY, old)
        if there and there.is_folder != moved.is_folder:
            raise _error(ENOTDIR if moved.is_folder else EISDIR, new)
        if there and there.is_folder and self.names(target):
            raise _error(ENOTEMPTY, new)
        inside = self.below(source) if moved.is_folder else []
        for path in (source, *inside):
            entry = self._take(path)
            entry.changed = self._now() if path == source else entry.changed
            files, place = self._place(target + path[len(source) :])
            files.put_entry(place, entry)

    def change(
        self, path: str, user: str = "root", *, mode: int | None = None, owner: str = "", modified: float = 0
    ) -> None:
        """Set the mode, owner or time of modification (Unix time) of what is at path."""
        found = self.entry(path, user)
        if user not in ("root", found.owner) or (owner and user != "root"):
            raise _error(EACCES, path)
        if mode is not None:
            found.mode = mode
        found.owner = owner or found.owner
        found.modified = modified or found.modified
        found.changed = self._now()

    def date(self, at: float) -> None:
        """Set the time of every entry to the build time of an image, in Unix seconds."""
        for entry in self._entries.values():
            entry.born = entry.changed = entry.modified = at

    def put_entry(self, path: str, entry: Entry) -> None:
        """Store an entry in this file system itself, without any check."""
        directory, _, name = path.rpartition("/")
        self._entries[path] = entry
        self._names.setdefault(directory, set()).add(name)

    def pop_entry(self, path: str) -> Entry:
        """Remove an entry from this file system itself, without any check, and return it."""
        directory, _, name = path.rpartition("/")
        entry = self._entries.pop(path)
        self._names[directory].remove(name)
        return entry

    # --- mounts ---

    def mount(self, point: str, files: FileSystem, folder: str = "") -> None:
        """Mount another file system, or one of its directories. Raises OSError."""
        self.mounts.append(Mount(self._resolved(point), files, folder.rstrip("/")))
        self._points = tuple(one.point for one in self.mounts)

    def bind(self, source: str, point: str) -> None:
        """Bind-mount a directory or a file. Raises OSError."""
        self.mount(point, *self.holder(source))

    def unmount(self, point: str) -> None:
        """Undo the newest mount at a directory. It is busy if it has mounts below it. Raises OSError."""
        mount = self.mount_at(point)
        if mount is None:
            raise _error(EINVAL, point)
        if any(one.point.startswith(_prefix(mount.point)) for one in self.mounts):
            raise _error(EBUSY, point)
        self.mounts.remove(mount)
        self._points = tuple(one.point for one in self.mounts)

    def unmount_all(self) -> None:
        """Undo every mount, as when the power goes."""
        self.mounts.clear()
        self._points = ()

    def mount_at(self, point: str) -> Mount | None:
        """Return the mount at exactly this directory."""
        where = self._resolved(point) if self.exists(point) else ""
        return next((mount for mount in reversed(self.mounts) if mount.point == where), None)

    def holder(self, path: str) -> tuple[FileSystem, str]:
        """Return the file system that contains a path, and the path within it. Raises OSError."""
        return self._held_by(self._resolved(path))

    def resolved(self, path: str) -> str:
        """The path without links, `.` and `..`. Raises OSError."""
        return self._resolved(path)

    def _holder(self, path: str) -> tuple[FileSystem, str]:
        """Like `holder`, but skip the directory lookups if nothing is mounted."""
        return self.holder(path) if self.mounts else (self, path)

    def _held_by(self, path: str) -> tuple[FileSystem, str]:
        if not path.startswith(self._points):
            return self, path
        for mount in reversed(self.mounts):
            if path.startswith(mount.point) and path[len(mount.point) :][:1] in ("", "/"):
                return mount.files, mount.folder + path[len(mount.point) :] or "/"
        return self, path

    # --- room ---

    def usage(self, path: str) -> Usage:
        """How full the file system is that holds path."""
        files, place = self._holder(path)
        return files._own_usage(place)

    def _own_usage(self, path: str) -> Usage:
        mounted = self._mounted_at(path)
        inside = _prefix(mounted.point)
        points = [_prefix(one.point) for one in self.mounted]
        elsewhere = tuple(point for point in points if point != inside and point.startswith(inside))
        contents = {one.content for path, one in self._own(inside) if one.content and not path.startswith(elsewhere)}
        held_bytes = sum(content.allocated_bytes for content in contents)
        return Usage(mounted, mounted.total_bytes, mounted.other_bytes + held_bytes)

    def has_room(self, path: str, needed_bytes: int) -> bool:
        """Return whether this file system itself has this many bytes free."""
        mounted = self._mounted_at(path)
        if mounted.other_bytes + self._ever_written_bytes + needed_bytes <= mounted.total_bytes:
            return True
        return needed_bytes <= self._own_usage(path).available_bytes

    def keep(self, file: Entry, content: Content) -> None:
        """Make this the content of a file."""
        file.content, file.modified = content, self._now()
        file.changed = file.modified
        self._ever_written_bytes += content.allocated_bytes

    def _mounted_at(self, path: str) -> Mounted:
        if len(self.mounted) == 1:
            return self.mounted[0]
        where = _prefix(posixpath.normpath(path))
        return max(
            (one for one in self.mounted if where.startswith(_prefix(one.point))), key=lambda one: len(one.point)
        )

    # --- paths ---

    def _everything(self, prefix: str) -> Iterator[tuple[str, Entry]]:
        """List every resolved path below a prefix, with its entry. A mount hides what it covers."""
        for number, mount in enumerate([Mount("", self), *self.mounts]):
            newer = self._points[number:]
            below = tuple(f"{point}/" for point in newer)
            if prefix.startswith(f"{mount.point}/"):
                inside = mount.folder + prefix[len(mount.point) :]
            elif mount.point.startswith(prefix):
                inside = f"{mount.folder}/"
                top = mount.files._entries.get(mount.folder or "/")
                if top and mount.point not in newer and not mount.point.startswith(below):
                    yield mount.point, top
            else:
                continue
            for path, entry in mount.files._own(inside):
                here = mount.point + path[len(mount.folder) :]
                if path != "/" and here not in newer and not here.startswith(below):
                    yield here, entry

    def _own(self, prefix: str) -> list[tuple[str, Entry]]:
        """Like `_everything`, but ignore mounts."""
        found = [one for one in self._entries.items() if one[0].startswith(prefix)]
        for point, other in self.shared.items():
            if prefix.startswith(f"{point}/") or point.startswith(prefix):
                inside = [(f"{point}{path}", entry) for path, entry in other._entries.items() if path != "/"]
                found += [one for one in inside if one[0].startswith(prefix) and one[0] not in self._entries]
        return found

    def _own_names(self, directory: str) -> set[str]:
        """Return the names in a directory of this file system or of a shared one, ignoring mounts."""
        names = set(self._names.get(directory, ()))
        for point, other in self.shared.items():
            if f"{directory}/".startswith(f"{point}/"):
                names.update(other._names.get(directory[len(point) :], ()))
        return names

    def _place(self, path: str) -> tuple[FileSystem, str]:
        """The file system that holds a path without links, and the path in it."""
        files, place = self._held_by(path)
        if files is not self or place != path:
            return files, place
        if path not in self._entries:
            for point, other in self.shared.items():
                if path.startswith(f"{point}/"):
                    return other, path[len(point) :]
        return self, path

    def _is_plain(self, path: str) -> bool:
        """Return whether the path needs no resolving, because its directory exists and it contains no symlink."""
        if found := self._find(path):
            return not found.target
        folder, _, name = path.rpartition("/")
        above = (self._find if self.mounts else self._entries.get)(folder or "/")
        return bool(name.strip(".") and above and above.is_folder) and "//" not in path

    def _plain(self, path: str, user: str) -> Entry | None:
        """Look up a path that needs no resolving, as root. This is a fast path, so None is inconclusive."""
        found = self._find(path) if user == "root" and not path.endswith("/") else None
        return None if found is None or found.target else found

    def _at(self, path: str) -> Entry | None:
        """What is at path, links followed."""
        try:
            return self._plain(path, "root") or self._find(self._resolved(path))
        except OSError:
            return None

    def _find(self, path: str) -> Entry | None:
        if not (self.shared or path.startswith(self._points)):
            return self._entries.get(path)
        files, place = self._place(path)
        return files._entries.get(place)

    def _take(self, path: str) -> Entry:
        files, place = self._place(path)
        return files.pop_entry(place)

    def _parent(self, path: str, user: str) -> Entry:
        return self.entry(posixpath.dirname(path), user)

    def _file_to_write(self, path: str, user: str, mode: int) -> Entry:
        where = self._resolved(path, user)
        if self._held_by(where)[0].is_read_only and not where.startswith(("/dev/", "/proc/", "/run/")):
            raise _error(EROFS, path)
        found = self._find(where)
        if path.endswith("/") or (found and found.is_folder):
            raise _error(EISDIR, path)
        if found:
            found.need(user, WRITE, path)
            return found
        made = Entry(user, mode, self._now(), Memory(b""))
        self._add(where, user, made)
        return made

    def _add(self, path: str, user: str, entry: Entry) -> None:
        where = self._resolved(path, user, follow=False)
        if self._find(where):
            raise _error(EEXIST, path)
        self._parent(where, user).need(user, WRITE | SEARCH, path)
        files, place = self._place(where)
        entry.born = entry.changed = self._now()
        files.put_entry(place, entry)

    def _to_change(self, path: str, user: str) -> tuple[str, Entry]:
        """What is to be moved or removed, and where it is."""
        where = self._resolved(path, user, follow=False)
        found = self._find(where)
        if where == "/":
            raise _error(EINVAL, path)
        parent = self._parent(where, user)
        parent.need(user, WRITE | SEARCH, path)
        if found is None:
            raise _error(ENOENT, path)
        if parent.mode & STICKY and user not in ("root", parent.owner, found.owner):
            raise _error(EACCES, path)
        return where, found

    def _resolved(self, path: str, user: str = "root", *, follow: bool = True) -> str:
        """Resolve symlinks, `.` and `..`. The last component need not exist, and is followed only on request."""
        trimmed = path.rstrip("/")
        if user == "root" and self._is_plain(trimmed):
            return trimmed
        done, left, links = "/", path.split("/")[::-1], 0
        while left:
            part = left.pop()
            if part in ("", "."):
                continue
            if part == "..":
                done = posixpath.dirname(done)
                continue
            folder = self._find(done)
            if folder is None or not folder.is_folder:
                raise _error(ENOTDIR if folder else ENOENT, path)
            folder.need(user, SEARCH, path)
            step = _prefix(done) + part
            found = self._find(step)
            if found is None or not found.target or not (follow or any(left)):
                done = step
                continue
            links += 1
            if links > MAX_LINKS or not self.follows_links:
                raise _error(ELOOP, path)
            left += found.target.split("/")[::-1]
            done = "/" if found.target.startswith("/") else done
        return done


def _prefix(folder: str) -> str:
    return folder.rstrip("/") + "/"


def _error(number: int, path: str) -> OSError:
    """The error that Linux gives, with its text."""
    return OSError(number, os.strerror(number), path)
