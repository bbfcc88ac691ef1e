"""A typed class for each type of collection. Only these classes read the containers. Begin with `datatype.py`.

Each class is a `Patch`: it shows a collection with its own changes so far, and never alters the collection that it was
given. So `Hash(row.collection).get(field)` reads a row, and after `put` the same object is what the log gets.
"""

from retinue.core.keyspace.datatypes.datatype import Budget, Datatype, Ranked
from retinue.core.keyspace.datatypes.groups import Group
from retinue.core.keyspace.datatypes.lists import List, NoRoom
from retinue.core.keyspace.datatypes.maps import Hash, Keyed, Set
from retinue.core.keyspace.datatypes.sorted_sets import Scored, SortedSet
from retinue.core.keyspace.datatypes.streams import Stream

__all__ = [
    "DATATYPES",
    "Budget",
    "Datatype",
    "Group",
    "Hash",
    "Keyed",
    "List",
    "NoRoom",
    "Ranked",
    "Scored",
    "Set",
    "SortedSet",
    "Stream",
]

DATATYPES: dict[int, type[Datatype]] = {each.TYPE: each for each in (Hash, Set, SortedSet, List, Stream)}
"""The classes by the `encoding` of a row."""
